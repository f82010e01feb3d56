/* Sends requests to the gateway. */

/* This is longer than the gateway's own timeout, whose errors are more specific. */
const REQUEST_TIMEOUT_MS = 30000;

/* The token that replaces the browser's credentials, or "". It is never written to the URL or to
 * the browser's storage. */
let token = "";

/* A failed request. `status` is the HTTP status, or 0 if there was no complete response. */
class RequestError extends Error {
  constructor(message, status) {
    super(message);
    this.status = status;
  }

  get isPermanent() {
    return this.status >= 400 && this.status < 500 && this.status !== 429;
  }
}

function throwNoResponse() {
  throw new RequestError("the gateway did not respond", 0);
}

/* Sends a GET, or a POST if there is a `body` for JSON or an encoded `form`, and returns the text of
 * the response. `signal` is optional. Throws a RequestError unless the status is 200 or
 * `alsoAccept`. `onHeaders` receives the headers of the response. */
async function requestText(path, signal, {body, form, alsoAccept, timeoutMs, onHeaders} = {}) {
  const timeout = AbortSignal.timeout(timeoutMs ?? REQUEST_TIMEOUT_MS);
  const options = {signal: AbortSignal.any([timeout, signal ?? timeout]), cache: "no-store", headers: {}};
  if (body || form) {
    Object.assign(options, {method: "POST", body: form ?? JSON.stringify(body)});
    options.headers["Content-Type"] = form ? "application/x-www-form-urlencoded" : "application/json";
  }

  // Omitting the browser's credentials also keeps the browser from prompting after a wrong token.
  if (token) {
    options.headers.Authorization = `Bearer ${token}`;
    options.credentials = "omit";
  }

  // The URL is relative, because a proxy may serve the gateway under a path prefix.
  const response = await fetch(`.${path}`, options).catch(throwNoResponse);
  const {status, headers} = response;
  onHeaders?.(headers);
  if (status === 200 || status === alsoAccept) return response.text().catch(throwNoResponse);

  // An error of a proxy is not JSON.
  const {error = `HTTP status ${status}`} = await response.json().catch(() => ({}));
  throw new RequestError(error, status);
}

/* Returns the parsed body. Versions and revisions become strings, because JavaScript would round
 * them above 2^53. The pattern cannot match inside a string, where quotes are escaped. */
async function requestJson(path, signal, options) {
  const text = await requestText(path, signal, options);
  try {
    return JSON.parse(text.replace(/"(term|index|revision)":(\d+)/g, '"$1":"$2"'));
  } catch {
    throw new RequestError("the response did not come from a gateway", 0);
  }
}

const sleep = ms => new Promise(resolve => setTimeout(resolve, ms));

