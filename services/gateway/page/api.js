// Requests to the gateway that served the page, with the token that was entered in this tab.

/** Returns the response's JSON. A refusal throws an error with the problem's `detail` as its message, and its `code`. */
export async function json(path, { method = 'GET', body, timeoutMs } = {}) {
  const headers = new Headers({ accept: 'application/json' });
  const token = sessionStorage.getItem('token');
  if (token) headers.set('authorization', `Bearer ${token}`);
  if (body) headers.set('content-type', 'application/json');
  const signal = timeoutMs && AbortSignal.timeout(timeoutMs);
  const response = await fetch(path, { method, headers, body: body && JSON.stringify(body), cache: 'no-store', signal });
  if (response.ok) return response.json();
  const problem = await response.json().catch(() => ({ detail: `status ${response.status}` }));
  throw Object.assign(new Error(problem.detail ?? problem.title), { code: problem.code });
}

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
