// Takes the access token, and asks for one when the gateway needs it.

import { needsToken } from './api.js';
import { reload, route } from './router.js';
import { errorOf, watch } from './state.js';
import { $, el, note, show, update, withCode } from './view.js';

/** The error of the latest listing of keys, or null if it succeeded. */
let listingError = null;

/** Returns why the page needs a token, as a title, advice and the gateway's own words, or null if it needs none. */
function tokenReason() {
  const forStatus = needsToken(errorOf('status')) && errorOf('status');
  // A user may lack the grant for one folder and still have the right token, so `forbidden` keys are no reason.
  const forKeys = route.view === 'keys' && listingError?.code === 'unauthenticated' && listingError;
  const refusal = forStatus || forKeys;
  if (!refusal) return null;

  const advice = forStatus
    ? "Enter the administrator's token to see the cluster's state. It is in the file `admin-token` of the data directory."
    : "Enter a user's token or the administrator's to see the keys.";
  const title = !sessionStorage.getItem('token') ? 'This cluster needs a token'
    : refusal.code === 'forbidden' ? "This token may not read the cluster's state" : 'The token was not accepted';
  return [title, advice, refusal.message];
}

/** Moves the token field from the footer to the top of the page while a token is needed, and says why. */
function drawPrompt() {
  const reason = tokenReason();
  const [form, prompt] = [$('access'), $('token-prompt')];
  $('token').placeholder = sessionStorage.getItem('token') ? 'one is in use' : '';
  if (!reason) {
    if (!prompt.hidden) $('source').before(form);
    prompt.hidden = true;
    show('token-reason');
    return;
  }

  const [title, advice, detail] = reason;
  update('token-reason', el('b', {}, title), el('p', {}, ...withCode(advice)), el('p', {}, note('Gateway: ', ...withCode(detail))));
  if (!prompt.hidden) return;

  const hadFocus = form.contains(document.activeElement);
  prompt.hidden = false;
  prompt.append(form);
  // A token may expire at any time. That must neither interrupt typing elsewhere nor scroll the page.
  if (hadFocus || [document.body, $('title')].includes(document.activeElement)) $('token').focus({ preventScroll: !hadFocus });
}

watch(null, ['status'], drawPrompt);

$('access').addEventListener('submit', (event) => {
  event.preventDefault();
  sessionStorage.setItem('token', $('token').value);
  event.target.reset();
  reload();
});
$('browse').addEventListener('listed', ({ detail: error }) => {
  listingError = error;
  drawPrompt();
});
