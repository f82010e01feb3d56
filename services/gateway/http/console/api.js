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

/* Sends a GET, or a POST if there is a body, and returns the response as soon as its headers have
 * arrived. Throws a RequestError unless the status is 200 or `alsoAccept`. */
async function openRequest(path, signal, {body, alsoAccept} = {}) {
  const options = {signal, cache: "no-store"};
  if (body) Object.assign(options, {method: "POST", body: JSON.stringify(body)});

  // Omitting the browser's credentials also keeps the browser from prompting after a wrong token.
  if (token) {
    Object.assign(options, {headers: {Authorization: `Bearer ${token}`}, credentials: "omit"});
  }
  const response = await fetch(path, options).catch(throwNoResponse);
  const {status} = response;
  if (status === 200 || status === alsoAccept) return response;

  // An error of a proxy is not JSON, and etcd's streams nest the message.
  const {error = `HTTP status ${status}`} = await response.json().catch(() => ({}));
  throw new RequestError(error.message ?? error, status);
}

/* Works like openRequest, but has a timeout and returns the body. `signal` is optional. */
async function requestText(path, signal, options = {}) {
  const timeout = AbortSignal.timeout(options.timeoutMs ?? REQUEST_TIMEOUT_MS);
  const response = await openRequest(path, AbortSignal.any([timeout, signal ?? timeout]), options);
  return response.text().catch(throwNoResponse);
}

/* Returns the parsed body. Versions and revisions become strings, because JavaScript would round
 * them above 2^53. The pattern cannot match inside a string, where quotes are escaped. */
async function requestJson(path, signal, options) {
  const text = await requestText(path, signal, options);
  return JSON.parse(text.replace(/"(term|index|revision)":(\d+)/g, '"$1":"$2"'));
}

const sleep = ms => new Promise(resolve => setTimeout(resolve, ms));

