// Creates gRPC channels, and recognizes their TLS failures.

import * as grpc from "@grpc/grpc-js";
import {randomUUID} from "node:crypto";
import {setMaxListeners} from "node:events";
import {readFileSync} from "node:fs";
import {connect, isIP} from "node:net";
import {checkServerIdentity, createSecureContext, type SecureContext} from "node:tls";

import {ConnectionError} from "./errors";
import {checkOptions} from "./options";
import {sleep} from "./timing";
import type {TlsOptions} from "./types";

/** The start of an HTTP/2 connection, with an empty SETTINGS frame. */
const HTTP2_PREFACE = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
const HTTP2_SETTINGS = 4;
const TLS_ALERT = 21;

const CHANNEL_OPTIONS: grpc.ChannelOptions = {
  // A new channel must not reuse the TCP connection of the channel that it replaces.
  "grpc.use_local_subchannel_pool": 1,
  "grpc.service_config_disable_resolution": 1,
  "grpc.enable_retries": 0,
  "grpc.enable_channelz": 0,
  // The largest response has 4 MiB, which is the default limit, and a shared stream wraps it.
  "grpc.max_receive_message_length": 8 << 20,
  // With the default of 64 KiB, the largest value would need 16 round trips.
  "grpc-node.flow_control_window": 1 << 20,
};

/**
 * Resolves names with DNS, and destroys the channel's sockets when the channel is closed.
 *
 * grpc-js closes a connection only gracefully, and never abandons a TCP or TLS handshake, so a
 * socket to a silent node would keep the process alive. It passes each address to net.connect(),
 * which lets this resolver attach an AbortSignal.
 */
class AbortingResolver implements grpc.experimental.Resolver {
  // The scheme is unique, because several copies of this package can share one copy of grpc-js.
  static readonly scheme = `norikv${randomUUID().slice(0, 8)}`;

  static getDefaultAuthority(target: grpc.experimental.GrpcUri): string {
    return target.path;
  }

  readonly #dns: grpc.experimental.Resolver;
  #sockets = new AbortController();

  constructor({path}: grpc.experimental.GrpcUri, listener: grpc.experimental.ResolverListener,
              options: grpc.ChannelOptions) {
    this.#dns = grpc.experimental.createResolver({scheme: "dns", path}, (result, ...rest) => {
      const {signal} = this.#sockets;
      setMaxListeners(Infinity, signal);
      return listener(!result.ok ? result : {
        ok: true,
        value: result.value.map(({addresses}) => ({
          addresses: addresses.map(address => ({
            ...address,
            // grpc-js can reconnect after the channel has been closed, and net.connect() leaks the
            // socket if its signal has already been aborted.
            get signal() {
              return signal.aborted ? AbortSignal.timeout(0) : signal;
            },
          })),
        })),
      }, ...rest);
    }, options);
  }

  updateResolution(): void {
    this.#dns.updateResolution();
  }

  /** grpc-js also calls this method when a channel becomes idle, and then reuses the resolver. */
  destroy(): void {
    const sockets = this.#sockets;
    this.#sockets = new AbortController();
    this.#dns.destroy();
    // The channel first detaches from its sockets, so that it does not try to reconnect.
    setImmediate(() => sockets.abort());
  }
}

grpc.experimental.registerResolver(AbortingResolver.scheme, AbortingResolver);

/** Throws TypeError unless the endpoint has the form host:port. */
export function splitEndpoint(endpoint: string): {host: string; port: number} {
  const [, ipv6, host = ipv6, port] = /^(?:\[(.+)]|([^\s/:]+)):(\d+)$/.exec(endpoint) ?? [];
  if (!(Number(port) <= 65535)) {
    throw new TypeError(`invalid endpoint "${endpoint}"; expected host:port without a scheme, `
                        + "such as 127.0.0.1:7447");
  }
  return {host, port: Number(port)};
}

/** Reads the TLS files. Throws if they cannot work with any server. */
export function loadTls(tls: TlsOptions): SecureContext {
  if (typeof tls !== "object") {
    throw new TypeError(`tls must be an object, such as {caFile: "ca.pem"}; got ${typeof tls}`);
  }
  checkOptions("tls", tls);
  if ((tls.certFile === undefined) !== (tls.keyFile === undefined)) {
    throw new TypeError("certFile and keyFile must be set together");
  }
  const read = (option: keyof TlsOptions, label: string) => {
    // OpenSSL silently skips a certificate that follows a blank line and a byte order mark.
    const pem = tls[option] === undefined
      ? undefined : readFileSync(tls[option], "utf8").replaceAll("\ufeff", "");
    if (pem !== undefined && !pem.includes(`${label.toUpperCase()}-----`)) {
      throw new TypeError(`${option} "${tls[option]}" contains no ${label} in PEM format; `
                          + "a PEM file must be saved as UTF-8, not as UTF-16");
    }
    return pem;
  };
  return createSecureContext({
    ca: read("caFile", "certificate"),
    cert: read("certFile", "certificate"),
    key: read("keyFile", "private key"),
  });
}

export function openChannel(endpoint: string, tls: TlsOptions | undefined): grpc.Client {
  const target = `${AbortingResolver.scheme}:${endpoint}`;
  if (!tls) {
    return new grpc.Client(target, grpc.credentials.createInsecure(), CHANNEL_OPTIONS);
  }
  const name = tls.serverName ?? splitEndpoint(endpoint).host;
  const credentials = grpc.credentials.createFromSecureContext(loadTls(tls), {
    checkServerIdentity: (_, certificate) => checkServerIdentity(name, certificate),
  });
  // RFC 6066 forbids an IP address as the server name, and Node.js warns about one (DEP0123).
  // grpc-js cannot omit the name, because it replaces an empty override with the endpoint's host
  // (grpc/grpc-node#1919). The placeholder does not affect which name is verified.
  const sentName = isIP(name) ? "norikv.invalid" : name;
  return new grpc.Client(target, credentials,
                         {...CHANNEL_OPTIONS, "grpc.ssl_target_name_override": sentName});
}

/**
 * Classifies the failure of a connection. grpc-js reports only the text of the socket's error. The
 * reason is "dropped" if the server has accepted the connection and closed it without explanation.
 */
export function connectionError(endpoint: string, details: string): ConnectionError {
  const cause = /^No connection established. Last error: (.*?)(\. Resolution note.*)?$/s
    .exec(details)?.[1];
  if (cause === undefined) {
    return new ConnectionError(endpoint, "broken", details);
  }
  const rejection = /SSL routines:[^:]*:([^:]*alert[^:]*)/.exec(cause)?.[1]
    ?? /^(?:Error\b.*?: )?(.*certificate.*)/i.exec(cause)?.[1];
  if (rejection) {
    return new ConnectionError(endpoint, "tls", rejection);
  }
  const reason = /\bconnect E[A-Z]+/.test(cause) ? "broken" : "dropped";
  return new ConnectionError(endpoint, reason, cause);
}

/**
 * Finds out which protocol a server uses, by sending it plaintext. Returns undefined if it does not
 * respond, like a load balancer whose backends are down.
 */
export async function probeProtocol(endpoint: string, timeoutMs: number,
                                    ...signals: (AbortSignal | undefined)[]) {
  const done = new AbortController();
  let protocol: "tls" | "http2" | "http1" | undefined;
  const socket = connect(splitEndpoint(endpoint));
  socket.on("error", () => {}).on("close", () => done.abort()).once("data", data => {
    protocol = data[0] === TLS_ALERT ? "tls"
      : data[3] === HTTP2_SETTINGS ? "http2"
      : data.toString("latin1").startsWith("HTTP/1.") ? "http1" : undefined;
    done.abort();
  });
  socket.write(HTTP2_PREFACE);
  await sleep(timeoutMs, done.signal, ...signals);
  socket.destroy();
  return protocol;
}
