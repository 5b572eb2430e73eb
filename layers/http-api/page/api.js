// Requests to the gateway that served the page, with the token that was entered in this tab.

/** A gateway that is frozen must not look like a cluster in which nothing changes. */
const READ_TIMEOUT_MS = 30_000;
/** The header `Date` has whole seconds and takes time to arrive, so a smaller difference between the clocks is noise. */
const CLOCK_NOISE_MS = 3000;

let clockOffsetMs = 0;
let isStandby = false;

/** Returns the Unix time in milliseconds by the gateway's clock, since the browser's may be wrong. */
export const clusterNow = () => Date.now() + clockOffsetMs;

function adjustClock(response) {
  const offsetMs = Date.parse(response.headers.get('date')) - Date.now();
  if (Math.abs(offsetMs - clockOffsetMs) > CLOCK_NOISE_MS) clockOffsetMs = offsetMs;
}

/** Returns the response's JSON. A refusal throws an error with the problem's `detail` as its message, its `code` and `facts`. */
export async function json(path, { method = 'GET', body, timeoutMs = READ_TIMEOUT_MS } = {}) {
  const headers = new Headers({ accept: 'application/json' });
  const token = sessionStorage.getItem('token');
  // A header cannot hold every character, and the browser's error would look like a failure of the gateway.
  if (/[^ -~\t]/.test(token ?? '')) {
    throw Object.assign(new Error('a token has only ASCII characters; enter it again'), { code: 'unauthenticated' });
  }
  if (token) headers.set('authorization', `Bearer ${token}`);
  if (body) headers.set('content-type', 'application/json');

  // A change is never abandoned, because only its response says whether it was made.
  const isRead = method === 'GET';
  const signal = isRead ? AbortSignal.timeout(timeoutMs) : undefined;
  const response = await fetch(path, { method, headers, body: body && JSON.stringify(body), cache: 'no-store', signal }).catch((error) => {
    const cause = error.name === 'TimeoutError' ? `no response from the gateway within ${timeoutMs / 1000} s` : 'no connection to the gateway';
    throw new Error(isRead ? cause : `${cause}; the change may or may not have been made`);
  });

  adjustClock(response);
  if (response.ok) return response.json();
  const problem = await response.json().catch(() => ({ detail: `status ${response.status}` }));
  throw Object.assign(new Error(problem.detail ?? problem.title), { code: problem.code, facts: problem.facts });
}

/**
 * Reads keys strictly, or from a standby's copy if the cluster is one. The status cannot decide that: a user's token may not
 * read it, and it may be from before a switch.
 */
export async function readKeys(query) {
  try {
    const response = await json(`/v1/keys?${query}`);
    isStandby = false;
    return response;
  } catch (error) {
    if (!error.facts?.standby) throw error;
    isStandby = true;
    return json(`/v1/keys?${query}&consistency=stale`);
  }
}

/** Returns true if the latest keys came from a standby, where they may be old and cannot be changed. */
export const areKeysStale = () => isStandby;

/** Returns true if another token could make a refused request succeed. */
export const needsToken = (error) => error?.code === 'unauthenticated' || error?.code === 'forbidden';

/** Returns a wrapper for the promises of a view that shows only its latest request. A superseded one never settles. */
export function latestOnly() {
  let latest = 0;
  return async (promise) => {
    const number = ++latest;
    await promise.catch(() => {});
    return number === latest ? promise : new Promise(() => {});
  };
}
