openapi: 3.1.0
info:
  title: NoriKV HTTP API
  version: 0.13.0
  description: >-
    The HTTP API of a NoriKV gateway. Later releases may add fields, so clients must ignore fields
    that they do not know.
  license: {name: Apache-2.0, identifier: Apache-2.0}
servers:
  - url: http://127.0.0.1:8080
security:
  - {}
  - bearer: []
  - basic: []

paths:
  /kv/{key}:
    parameters:
      - name: key
        in: path
        required: true
        description: The percent-encoded key, which has 1 to 1,024 bytes after decoding.
        schema: {type: string}
    get:
      operationId: getKey
      summary: Read a key
      parameters:
        - $ref: "#/components/parameters/Consistency"
        - $ref: "#/components/parameters/IfNoneMatch"
      responses:
        "200":
          description: The key's value.
          headers:
            ETag: {$ref: "#/components/headers/ETag"}
            Norikv-Ttl-Ms: {$ref: "#/components/headers/Ttl"}
          content:
            application/octet-stream: {}
        "304": {$ref: "#/components/responses/NotModified"}
        "404": {$ref: "#/components/responses/NotFound"}
        default: {$ref: "#/components/responses/Error"}
    head:
      operationId: headKey
      summary: Read the version and TTL of a key
      parameters:
        - $ref: "#/components/parameters/Consistency"
        - $ref: "#/components/parameters/IfNoneMatch"
      responses:
        "200":
          description: The key exists.
          headers:
            ETag: {$ref: "#/components/headers/ETag"}
            Norikv-Ttl-Ms: {$ref: "#/components/headers/Ttl"}
        "304": {$ref: "#/components/responses/NotModified"}
        "404": {description: The key is missing or has expired.}
        default: {description: The request failed.}
    put:
      operationId: putKey
      summary: Write a key
      parameters:
        - name: ttl_ms
          in: query
          description: The key's lifetime in milliseconds. With 0, the key never expires.
          schema: {type: integer, minimum: 0, default: 0}
        - name: keep_ttl
          in: query
          description: Keeps the expiration time of an existing key. A new key requires ttl_ms.
          schema: {type: boolean, default: false}
        - $ref: "#/components/parameters/IfMatch"
        - name: If-None-Match
          in: header
          description: Requires that the key not exist. Cannot be combined with If-Match.
          schema: {const: "*"}
        - $ref: "#/components/parameters/IdempotencyKey"
        - $ref: "#/components/parameters/RetryUntil"
      requestBody:
        description: The value, which may be empty and is limited to 1 MiB.
        content:
          application/octet-stream: {}
      responses:
        "200":
          description: The write is durable on a majority of the replicas.
          headers:
            ETag: {$ref: "#/components/headers/ETag"}
          content:
            application/json:
              schema: {$ref: "#/components/schemas/PutResponse"}
        "412": {$ref: "#/components/responses/Conflict"}
        default: {$ref: "#/components/responses/Error"}
    post:
      operationId: incrementKey
      summary: Add to a counter
      parameters:
        - name: increment
          in: query
          required: true
          description: The amount to add, which may be negative. A missing key counts as 0.
          schema: {type: integer, format: int64}
        - name: ttl_ms
          in: query
          description: The key's lifetime in milliseconds, if the request creates the key.
          schema: {type: integer, minimum: 0, default: 0}
        - $ref: "#/components/parameters/IdempotencyKey"
        - $ref: "#/components/parameters/RetryUntil"
      responses:
        "200":
          description: The new value.
          headers:
            ETag: {$ref: "#/components/headers/ETag"}
          content:
            application/json:
              schema: {$ref: "#/components/schemas/IncrementResponse"}
        "412":
          description: The value is not an integer, or the sum would overflow.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/Error"}
        default: {$ref: "#/components/responses/Error"}
    patch:
      operationId: touchKey
      summary: Change the TTL of a key
      parameters:
        - name: ttl_ms
          in: query
          required: true
          description: The key's new lifetime in milliseconds. With 0, the key never expires.
          schema: {type: integer, minimum: 0}
        - $ref: "#/components/parameters/IfMatch"
        - $ref: "#/components/parameters/IdempotencyKey"
        - $ref: "#/components/parameters/RetryUntil"
      responses:
        "200":
          description: The key has the new lifetime. Its value and its version are unchanged.
          headers:
            ETag: {$ref: "#/components/headers/ETag"}
          content:
            application/json:
              schema: {$ref: "#/components/schemas/TouchResponse"}
        "404":
          description: The key does not exist.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/Error"}
        "412": {$ref: "#/components/responses/Conflict"}
        default: {$ref: "#/components/responses/Error"}
    delete:
      operationId: deleteKey
      summary: Delete a key
      parameters:
        - $ref: "#/components/parameters/IfMatch"
        - $ref: "#/components/parameters/IdempotencyKey"
        - $ref: "#/components/parameters/RetryUntil"
      responses:
        "200":
          description: The key no longer exists.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/DeleteResponse"}
        "412": {$ref: "#/components/responses/Conflict"}
        default: {$ref: "#/components/responses/Error"}

  /kv:
    get:
      operationId: scanKeys
      summary: List a range of keys
      parameters:
        - name: prefix
          in: query
          description: Selects the keys that start with these bytes.
          schema: {type: string}
        - name: start
          in: query
          description: Skips the keys that sort before this key.
          schema: {type: string}
        - name: end
          in: query
          description: Skips this key and the keys that sort after it.
          schema: {type: string}
        - name: limit
          in: query
          description: The maximum number of items in the page. A page never has more than 10,000.
          schema: {type: integer, minimum: 0, default: 1000}
        - name: page_token
          in: query
          description: The next_page_token of the previous page.
          schema: {type: string}
        - name: reverse
          in: query
          description: Returns the keys in descending order.
          schema: {type: boolean, default: false}
        - name: keys_only
          in: query
          description: Omits the values.
          schema: {type: boolean, default: false}
        - $ref: "#/components/parameters/Consistency"
        - name: segment
          in: query
          description: Selects one of total_segments subsets of the shards, counting from 0.
          schema: {type: integer, minimum: 0}
        - name: total_segments
          in: query
          description: The number of workers that scan the range in parallel.
          schema: {type: integer, minimum: 0}
        - name: prefer_snapshot
          in: query
          description: >-
            Reads all pages from one snapshot if the range lies within one hash tag. A later page
            fails with status 410 if the snapshot has been lost.
          schema: {type: boolean, default: false}
      responses:
        "200":
          description: One page of keys.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/ScanResponse"}
        default: {$ref: "#/components/responses/Error"}
    post:
      operationId: scanKeysWithForm
      summary: List a range of keys that does not fit in a URL
      requestBody:
        description: The query parameters of GET /kv.
        content:
          application/x-www-form-urlencoded:
            schema: {type: object, additionalProperties: {type: string}}
      responses:
        "200":
          description: One page of keys.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/ScanResponse"}
        default: {$ref: "#/components/responses/Error"}

  /time:
    get:
      operationId: getTime
      summary: Get the time from which retry_until_ms is derived
      responses:
        "200":
          description: The cluster time and the maximum length of a retry window.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/GetTimeResponse"}
        default: {$ref: "#/components/responses/Error"}

  /batch:
    post:
      operationId: executeBatch
      summary: Execute independent operations
      requestBody:
        required: true
        content:
          application/json:
            schema: {$ref: "#/components/schemas/BatchRequest"}
      responses:
        "200":
          description: The result of each operation. Check failed_count.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/BatchResponse"}
        default: {$ref: "#/components/responses/Error"}

  /txn:
    post:
      operationId: executeTransaction
      summary: Execute operations atomically
      parameters:
        - $ref: "#/components/parameters/IdempotencyKey"
      requestBody:
        required: true
        content:
          application/json:
            schema: {$ref: "#/components/schemas/TxnRequest"}
      responses:
        "200":
          description: The transaction succeeded.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/TxnResponse"}
        "412":
          description: A condition or an increment failed, and nothing was written.
          content:
            application/json:
              schema:
                oneOf:
                  - $ref: "#/components/schemas/TxnResponse"
                  - $ref: "#/components/schemas/Error"
        default: {$ref: "#/components/responses/Error"}

  /watch:
    get:
      operationId: watchKeys
      summary: Stream the changes of a key or a range
      description: Requires either key, or at least one of prefix, start and end.
      parameters:
        - name: key
          in: query
          description: Selects one key.
          schema: {type: string}
        - name: prefix
          in: query
          description: Selects the keys that start with these bytes.
          schema: {type: string}
        - name: start
          in: query
          description: Skips the keys that sort before this key.
          schema: {type: string}
        - name: end
          in: query
          description: Skips this key and the keys that sort after it.
          schema: {type: string}
        - name: send_initial_state
          in: query
          description: Sends a PUT event for every existing key. Ignored with Last-Event-ID.
          schema: {type: boolean, default: false}
        - name: keys_only
          in: query
          description: Omits the values.
          schema: {type: boolean, default: false}
        - name: heartbeat_interval_ms
          in: query
          description: Sends an empty response at this interval, which is limited to 100 to 60,000.
          schema: {type: integer, minimum: 0, default: 0}
        - name: Last-Event-ID
          in: header
          description: Resumes an earlier stream after the server-sent event with this ID.
          schema: {type: string}
      responses:
        "200":
          description: >-
            Server-sent events. The data of each event is a WatchResponse, and its ID, if present,
            is a resume token. The data of the final event, whose type is "error", is an Error.
          content:
            text/event-stream: {}
        default: {$ref: "#/components/responses/Error"}

  /health:
    get:
      operationId: getHealth
      summary: Report the health of the cluster
      security: []
      responses:
        "200":
          description: The cluster is healthy or degraded.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/Health"}
        "503":
          description: The gateway cannot serve requests.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/Health"}

  /health/quick:
    get:
      operationId: getQuickHealth
      summary: Report whether shard 0 responds
      security: []
      responses:
        "200":
          description: Shard 0 responds.
          content:
            text/plain:
              schema: {const: OK}
        "503":
          description: Shard 0 does not respond.
          content:
            text/plain:
              schema: {const: UNAVAILABLE}

  /healthz:
    get:
      operationId: getLiveness
      summary: Check liveness
      security: []
      responses:
        "200": {$ref: "#/components/responses/CheckPassed"}
        "503": {$ref: "#/components/responses/CheckFailed"}

  /livez:
    get:
      operationId: getEtcdLiveness
      summary: Check liveness under the path that etcd uses
      security: []
      responses:
        "200": {$ref: "#/components/responses/CheckPassed"}
        "503": {$ref: "#/components/responses/CheckFailed"}

  /readyz:
    get:
      operationId: getReadiness
      summary: Check readiness
      security: []
      responses:
        "200": {$ref: "#/components/responses/CheckPassed"}
        "503": {$ref: "#/components/responses/CheckFailed"}

  /metrics:
    get:
      operationId: getMetrics
      summary: Export metrics
      responses:
        "200":
          description: The metrics, in the format that the Accept header selects.
          content:
            text/plain: {}
            application/openmetrics-text: {}
        default: {$ref: "#/components/responses/Error"}

  /settings:
    get:
      operationId: getSettings
      summary: Show the effective settings
      description: Requires an operator or an administrator.
      responses:
        "200":
          description: The settings of the process and their sources.
          content:
            application/yaml: {}
        default: {$ref: "#/components/responses/Error"}

  /meta/cluster:
    get:
      operationId: getClusterView
      summary: List the nodes and the replicas of each shard
      responses:
        "200":
          description: The cluster view.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/ClusterView"}
        default: {$ref: "#/components/responses/Error"}

  /meta/targets:
    get:
      operationId: getTargets
      summary: List the targets for Prometheus HTTP service discovery
      responses:
        "200":
          description: One entry for each supervised node and each standalone process.
          content:
            application/json:
              schema:
                type: array
                items: {$ref: "#/components/schemas/Target"}
        default: {$ref: "#/components/responses/Error"}

  /meta/backup:
    get:
      operationId: getBackupStatus
      summary: Report the state of the backup target and the last backup
      responses:
        "200":
          description: The state as seen by the active admin process.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/BackupStatus"}
        default: {$ref: "#/components/responses/Error"}

  /meta/placement:
    get:
      operationId: getPlacement
      summary: Report the distribution of the replicas
      responses:
        "200":
          description: The Placement message of admin.proto. The lists `steps` and `blocked` are always empty.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/Placement"}
        default: {$ref: "#/components/responses/Error"}

  /meta/problems:
    get:
      operationId: getProblems
      summary: List the problems of the cluster and their remedies
      responses:
        "200":
          description: The Problem messages of admin.proto, the most urgent first.
          content:
            application/json:
              schema:
                type: object
                required: [problems]
                properties:
                  problems: {type: array, items: {$ref: "#/components/schemas/Problem"}}
        default: {$ref: "#/components/responses/Error"}

  /meta/load:
    get:
      operationId: getLoad
      summary: Report the load and the size of each shard
      responses:
        "200":
          description: The Load message of admin.proto. The list `hot_keys` is always empty.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/Load"}
        default: {$ref: "#/components/responses/Error"}

  /meta/hotkeys:
    get:
      operationId: getHotKeys
      summary: Report the load of each shard, and the busiest native keys
      description: Requires an administrator.
      responses:
        "200":
          description: The Load message of admin.proto.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/Load"}
        default: {$ref: "#/components/responses/Error"}

  /meta/keyspaces:
    get:
      operationId: listKeyspaces
      summary: List the keyspaces of the etcd API
      description: Requires an operator or an administrator.
      responses:
        "200":
          description: The ListKeyspacesResponse message of admin.proto.
          content:
            application/json:
              schema:
                type: object
                required: [keyspaces, unavailable_shards]
                properties:
                  keyspaces: {type: array, items: {$ref: "#/components/schemas/Keyspace"}}
                  unavailable_shards:
                    description: The shards whose keyspaces are not listed, because they could not be read.
                    type: array
                    items: {type: integer}
        default: {$ref: "#/components/responses/Error"}

  /meta/usage:
    get:
      operationId: getUsage
      summary: Report the requests, the time and the size of keyspaces
      description: Operators and administrators receive all keyspaces, and a tenant receives its own.
      parameters:
        - {name: keyspace, in: query, description: Selects one keyspace., schema: {type: string}}
      responses:
        "200":
          description: The Usage message of admin.proto.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/Usage"}
        default: {$ref: "#/components/responses/Error"}

  /metrics/keyspaces:
    get:
      operationId: getKeyspaceMetrics
      summary: Report the usage of keyspaces to Prometheus
      description: Has the same data and permissions as /meta/usage, and also accepts the metrics token.
      parameters:
        - {name: keyspace, in: query, description: Selects one keyspace., schema: {type: string}}
      responses:
        "200":
          description: The metrics in the Prometheus text format.
          content:
            text/plain:
              schema: {type: string}
        default: {$ref: "#/components/responses/Error"}

  /meta/user:
    get:
      operationId: getUser
      summary: Describe the user as whom the request was authenticated
      responses:
        "200":
          description: The name and the permissions of the user.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/User"}
        default: {$ref: "#/components/responses/Error"}

  /:
    get:
      operationId: getConsole
      summary: Show the console
      responses:
        "200":
          description: The console, as one self-contained document.
          content:
            text/html: {}
        default: {$ref: "#/components/responses/Error"}

components:
  securitySchemes:
    bearer: {type: http, scheme: bearer}
    basic:
      type: http
      scheme: basic
      description: The password is the token, and the user name is ignored.

  parameters:
    Consistency:
      name: consistency
      in: query
      description: The read level. `strong` and `eventual` are aliases.
      schema:
        enum: [lease, linearizable, strong, bounded_staleness, stale_ok, eventual]
        default: lease
    IfMatch:
      name: If-Match
      in: header
      description: Requires that the key have this version.
      schema: {$ref: "#/components/schemas/ETag"}
    IfNoneMatch:
      name: If-None-Match
      in: header
      description: A list of entity tags, or `*`. If one matches, the response is 304.
      schema: {type: string}
    IdempotencyKey:
      name: Idempotency-Key
      in: header
      description: A retry with the same key returns the original response. At most 128 bytes.
      schema: {type: string, minLength: 1, maxLength: 128}
    RetryUntil:
      name: retry_until_ms
      in: query
      description: The cluster time after which attempts are rejected. Requires Idempotency-Key.
      schema: {type: integer, minimum: 0}

  headers:
    ETag:
      description: The key's version.
      required: true
      schema: {$ref: "#/components/schemas/ETag"}
    Ttl:
      description: The key's remaining lifetime in milliseconds, if it has a TTL.
      schema: {type: string, pattern: "^[0-9]+$"}

  responses:
    NotModified:
      description: The key's version matches If-None-Match.
      headers:
        ETag: {$ref: "#/components/headers/ETag"}
        Norikv-Ttl-Ms: {$ref: "#/components/headers/Ttl"}
    NotFound:
      description: The key is missing or has expired.
      content:
        application/json:
          schema: {$ref: "#/components/schemas/Error"}
    Conflict:
      description: The key has a different version, or exists although it must not.
      content:
        application/json:
          schema: {$ref: "#/components/schemas/Error"}
    Error:
      description: >-
        The request is invalid (400, 413, 414) or unauthorized (401, 403), the cluster is overloaded
        (429), unavailable (503) or out of space (507), the request timed out (504), or an internal
        error occurred (500). After 500 or 504, a write may have been applied.
      headers:
        Retry-After:
          description: With status 429, the number of seconds to wait before a retry.
          schema: {type: string, pattern: "^[0-9]+$"}
      content:
        application/json:
          schema: {$ref: "#/components/schemas/Error"}
    CheckPassed:
      description: The check passed.
      content:
        text/plain:
          schema: {const: "ok\n"}
    CheckFailed:
      description: The first line names the failed check, and further lines may explain it.
      content:
        text/plain:
          schema: {type: string, pattern: "^[a-z-]+\\n"}

  schemas:
    ETag:
      type: string
      pattern: '^"[0-9]+\.[0-9]+"$'
      examples: ['"3.14"']
    Version:
      description: The Raft term and index of a write.
      type: object
      required: [term, index]
      properties:
        term: {type: integer}
        index: {type: integer}
    Text:
      description: A key or value that is valid UTF-8.
      type: string
    Base64:
      description: A key or value in base64. Responses use it only if the bytes are not valid UTF-8.
      type: string
      contentEncoding: base64
    Condition:
      description: The version that the key must have. Version 0.0 requires that the key not exist.
      oneOf:
        - $ref: "#/components/schemas/Version"
        - {type: string, pattern: '^[0-9]+\.[0-9]+$'}
    KeyValue:
      type: object
      required: [version]
      properties:
        key: {$ref: "#/components/schemas/Text"}
        key_base64: {$ref: "#/components/schemas/Base64"}
        value: {$ref: "#/components/schemas/Text"}
        value_base64: {$ref: "#/components/schemas/Base64"}
        version: {$ref: "#/components/schemas/Version"}
        ttl_ms: {type: integer, description: "The remaining lifetime, if the key has a TTL."}
    WatchResponse:
      type: object
      required: [events, synced]
      properties:
        events:
          type: array
          items:
            type: object
            required: [type, kv]
            properties:
              type: {enum: [PUT, DELETE, EXPIRE]}
              kv: {$ref: "#/components/schemas/KeyValue"}
        synced:
          type: boolean
          description: True in exactly one response. Every later write is delivered.
    ScanResponse:
      type: object
      required: [items, next_page_token]
      properties:
        items:
          type: array
          items: {$ref: "#/components/schemas/KeyValue"}
        next_page_token: {type: string, description: Empty only on the last page.}
        is_snapshot:
          type: boolean
          description: Present and true if all pages of the scan are read from one snapshot.
    GetRequest:
      type: object
      properties:
        key: {$ref: "#/components/schemas/Text"}
        key_base64: {$ref: "#/components/schemas/Base64"}
        consistency: {type: string, description: The read level.}
    GetResponse:
      description: The object is empty if the key does not exist.
      type: object
      properties:
        value: {$ref: "#/components/schemas/Text"}
        value_base64: {$ref: "#/components/schemas/Base64"}
        version: {$ref: "#/components/schemas/Version"}
        ttl_ms: {type: integer, description: "The remaining lifetime, if the key has a TTL."}
    PutRequest:
      type: object
      properties:
        key: {$ref: "#/components/schemas/Text"}
        key_base64: {$ref: "#/components/schemas/Base64"}
        value: {$ref: "#/components/schemas/Text"}
        value_base64: {$ref: "#/components/schemas/Base64"}
        ttl_ms: {type: integer, minimum: 0}
        keep_ttl: {type: boolean}
        idempotency_key: {type: string, maxLength: 128}
        retry_until_ms: {type: integer, minimum: 0}
        if_match: {$ref: "#/components/schemas/Condition"}
    PutResponse:
      type: object
      required: [version]
      properties:
        version: {$ref: "#/components/schemas/Version"}
    DeleteRequest:
      type: object
      properties:
        key: {$ref: "#/components/schemas/Text"}
        key_base64: {$ref: "#/components/schemas/Base64"}
        idempotency_key: {type: string, maxLength: 128}
        retry_until_ms: {type: integer, minimum: 0}
        if_match: {$ref: "#/components/schemas/Condition"}
    DeleteResponse:
      type: object
      required: [tombstoned, version]
      properties:
        tombstoned: {type: boolean, description: Whether the key existed.}
        version: {$ref: "#/components/schemas/Version"}
    IncrementRequest:
      type: object
      properties:
        key: {$ref: "#/components/schemas/Text"}
        key_base64: {$ref: "#/components/schemas/Base64"}
        delta: {type: [integer, string], format: int64}
        ttl_ms: {type: integer, minimum: 0}
        idempotency_key: {type: string, maxLength: 128}
        retry_until_ms: {type: integer, minimum: 0}
    IncrementResponse:
      type: object
      required: [value, version]
      properties:
        value: {type: integer, format: int64}
        version: {$ref: "#/components/schemas/Version"}
        ttl_ms: {type: integer, description: "The remaining lifetime, if the key has a TTL."}
    TouchRequest:
      type: object
      required: [ttl_ms]
      properties:
        key: {$ref: "#/components/schemas/Text"}
        key_base64: {$ref: "#/components/schemas/Base64"}
        ttl_ms: {type: integer, minimum: 0}
        idempotency_key: {type: string, maxLength: 128}
        retry_until_ms: {type: integer, minimum: 0}
        if_match: {$ref: "#/components/schemas/Condition"}
    TouchResponse:
      description: The version is omitted if the key does not exist.
      type: object
      properties:
        version: {$ref: "#/components/schemas/Version"}
    CheckRequest:
      description: Allowed only in a transaction. Without if_match, the key must exist.
      type: object
      properties:
        key: {$ref: "#/components/schemas/Text"}
        key_base64: {$ref: "#/components/schemas/Base64"}
        if_match: {$ref: "#/components/schemas/Condition"}
    Op:
      type: object
      minProperties: 1
      maxProperties: 1
      properties:
        get: {$ref: "#/components/schemas/GetRequest"}
        put: {$ref: "#/components/schemas/PutRequest"}
        delete: {$ref: "#/components/schemas/DeleteRequest"}
        increment: {$ref: "#/components/schemas/IncrementRequest"}
        touch: {$ref: "#/components/schemas/TouchRequest"}
        check: {$ref: "#/components/schemas/CheckRequest"}
    OpResult:
      type: object
      required: [code]
      properties:
        code: {type: integer, description: The gRPC status code. 0 means success.}
        message: {type: string}
        get: {$ref: "#/components/schemas/GetResponse"}
        put: {$ref: "#/components/schemas/PutResponse"}
        delete: {$ref: "#/components/schemas/DeleteResponse"}
        increment: {$ref: "#/components/schemas/IncrementResponse"}
        touch: {$ref: "#/components/schemas/TouchResponse"}
        check: {type: object}
        current_version: {$ref: "#/components/schemas/Version"}
    BatchRequest:
      type: object
      required: [ops]
      properties:
        ops:
          type: array
          maxItems: 1000
          items: {$ref: "#/components/schemas/Op"}
    BatchResponse:
      type: object
      required: [results, failed_count]
      properties:
        results:
          type: array
          items: {$ref: "#/components/schemas/OpResult"}
        failed_count: {type: integer}
    TxnRequest:
      type: object
      required: [ops]
      properties:
        ops:
          type: array
          maxItems: 128
          items: {$ref: "#/components/schemas/Op"}
        idempotency_key: {type: string, maxLength: 128}
        retry_until_ms: {type: integer, minimum: 0}
    GetTimeResponse:
      type: object
      required: [time_ms, idempotency_ttl_ms]
      properties:
        time_ms: {type: integer, description: Milliseconds since the Unix epoch.}
        idempotency_ttl_ms: {type: integer}
    TxnResponse:
      type: object
      required: [succeeded, results]
      properties:
        succeeded: {type: boolean}
        version: {$ref: "#/components/schemas/Version"}
        results:
          type: array
          items: {$ref: "#/components/schemas/OpResult"}
    Error:
      type: object
      required: [error, code]
      properties:
        error:
          type: string
          description: A message, which may start with a stable prefix such as NOT_LEADER.
        code:
          description: The name of the corresponding gRPC status.
          enum: [ALREADY_EXISTS, CANCELLED, DEADLINE_EXCEEDED, FAILED_PRECONDITION, INTERNAL,
                 INVALID_ARGUMENT, NOT_FOUND, PERMISSION_DENIED, RESOURCE_EXHAUSTED,
                 UNAUTHENTICATED, UNAVAILABLE, UNIMPLEMENTED]
    Health:
      type: object
      required: [status, reason, role, node_id, uptime_seconds, total_shards, active_shards, nodes,
                 shards]
      properties:
        status: {enum: [healthy, degraded, unhealthy]}
        health: {enum: ["true", "false"], description: "For etcd's probes. False if unhealthy."}
        reason: {type: string, description: "A code such as node-down, or empty if healthy."}
        detail: {type: string, description: An explanation of the reason for display.}
        role: {enum: [gateway, shardhost, gossip, admin]}
        node_id: {type: string}
        uptime_seconds: {type: integer}
        cluster_version: {type: string, description: The release that every node is known to run.}
        cluster_version_held: {type: boolean, description: Present on a gateway while the version is held.}
        total_shards: {type: integer}
        active_shards: {type: integer, description: The number of shards that have been written.}
        keys_estimated: {type: integer, description: The estimated number of keys.}
        data_bytes: {type: integer, description: The size of one copy of the data.}
        replication: {$ref: "#/components/schemas/Replication"}
        nodes:
          type: array
          items: {$ref: "#/components/schemas/Node"}
        shards:
          description: >-
            The shards that have been written or are not serving. Indexes may be up to a second old.
          type: array
          items: {$ref: "#/components/schemas/ShardHealth"}
    Replication:
      description: The number of shards in each state, including the system shard.
      type: object
      required: [healthy, under_replicated, unavailable, unknown, single_copy,
                 at_risk_if_a_node_fails, first_unavailable]
      properties:
        healthy: {type: integer}
        under_replicated: {type: integer}
        unavailable: {type: integer, description: Shards without a reachable leader.}
        unknown: {type: integer, description: Shards whose leader has not reported recently.}
        single_copy: {type: integer, description: Shards with only one following replica.}
        at_risk_if_a_node_fails:
          type: integer
          description: The most shards that the failure of one more node could make unavailable.
        awaiting_restore: {type: integer, description: Shards that must be restored or accepted.}
        restoring: {type: integer, description: Shards whose restore has not finished.}
        diverged: {type: integer, description: Shards whose replicas have different contents.}
        missing_nodes:
          type: integer
          description: The nodes that must be added to regain the cluster's earlier redundancy.
        nodes_without_zone:
          type: integer
          description: The nodes without a zone, or 0 if no node has a zone.
        first_unavailable:
          description: The first unavailable shards. The system shard has the ID total_shards.
          type: array
          items: {type: integer}
    Node:
      description: >-
        Only the /health route of a gateway includes fields other than id, addr, own_addr and role.
      type: object
      required: [id, addr, role]
      properties:
        id: {type: string}
        addr: {type: string, description: The gRPC address for clients.}
        own_addr:
          type: string
          description: >-
            The address of the node's own gateway, while the node or that gateway is not up. The
            addr of such a node may belong to another gateway.
        role:
          description: A node is a leader if it leads at least one shard.
          enum: [leader, follower, suspect, failed]
        sync_us: {type: integer, description: The average latency of a log sync in microseconds.}
        disk_free_bytes: {type: integer}
        degraded_reason: {type: string, description: Text for display.}
        conditions:
          description: Codes such as disk-full, disk-slow, disk-stalled or store-fenced.
          type: array
          items: {type: string}
        reporting: {type: boolean, description: Whether the node has reported recently.}
        replicas_following: {type: integer}
        replicas_not_following: {type: integer}
        shards_at_risk:
          type: integer
          description: The number of shards that could lose their quorum without this node.
        links_down: {type: integer}
        previous_store_needed:
          type: boolean
          description: Whether shards may still need the node's previous disk.
        lag_entries:
          type: integer
          description: The total number of log entries by which the node's replicas are behind.
    ShardHealth:
      type: object
      required: [id, status, is_leader, raft_term, commit_index, last_applied]
      properties:
        id: {type: integer}
        status: {enum: [healthy, degraded, unavailable]}
        condition:
          description: Omitted if the shard is serving. Only gateways report it.
          enum: [awaiting_restore, restoring, diverged]
        is_leader: {type: boolean, description: Whether the responding node leads the shard.}
        raft_term: {type: integer}
        commit_index: {type: integer}
        last_applied: {type: integer}
        data_bytes: {type: integer, description: The size of one replica.}
    ClusterView:
      type: object
      required: [epoch, nodes, shards]
      properties:
        epoch: {type: integer, description: Increases with every change.}
        nodes:
          type: array
          items: {$ref: "#/components/schemas/Node"}
        shards:
          type: array
          items:
            type: object
            required: [id, replicas]
            properties:
              id: {type: integer}
              replicas:
                type: array
                items:
                  type: object
                  required: [node_id, leader]
                  properties:
                    node_id: {type: string}
                    leader: {type: boolean}
    Target:
      type: object
      required: [targets, labels]
      properties:
        targets:
          type: array
          items: {type: string}
        labels:
          type: object
          required: [node_id]
          properties:
            node_id: {type: string}
            role: {type: string, description: Present only for a standalone process.}
    Load:
      type: object
      required: [shards, missing_nodes, hot_keys]
      properties:
        shards:
          type: array
          items:
            type: object
            required: [id, bytes, reads_per_s, writes_per_s, scans_per_s]
            properties:
              id: {type: integer}
              leader:
                type: string
                description: Absent if no responding node leads the shard. The size is then unknown.
              bytes: {type: integer}
              reads_per_s: {type: number}
              writes_per_s: {type: number}
              scans_per_s: {type: number}
        missing_nodes: {$ref: "#/components/schemas/MissingNodes"}
        hot_keys: {type: array, maxItems: 20, items: {$ref: "#/components/schemas/HotKey"}}
        hot_keys_permitted: {type: boolean, description: Whether the caller may request /meta/hotkeys.}
        usage_available:
          type: boolean
          description: Whether the caller may request /meta/usage, and the cluster version supports it.
    MissingNodes:
      type: array
      description: The nodes whose reports are not included.
      items:
        type: object
        required: [node_id, reason]
        properties:
          node_id: {type: string}
          reason: {type: string}
    Usage:
      type: object
      required: [keyspaces, latency_bounds_us, unavailable_shards, missing_nodes, time_ms, sizes_only]
      properties:
        keyspaces: {type: array, items: {$ref: "#/components/schemas/KeyspaceUsage"}}
        latency_bounds_us:
          description: The upper bounds of the latency buckets. The last bucket has no bound.
          type: array
          items: {type: integer}
        unavailable_shards: {type: array, items: {type: integer}}
        missing_nodes: {$ref: "#/components/schemas/MissingNodes"}
        time_ms: {type: integer, description: The Unix time of the response.}
        sizes_only: {type: boolean, description: "Set until the cluster version is 0.13.0. The counters are then 0."}
    KeyspaceUsage:
      type: object
      required: [name, shard, unavailable, revision, keys, leases, bytes, quota_bytes, watches, time_us_per_s,
                 requests_per_s, errors_per_s, epoch, counters, id, state]
      properties:
        name: {type: string}
        shard: {type: integer}
        unavailable: {type: boolean, description: "Set if revision, keys, leases and bytes are unknown."}
        revision: {type: integer}
        keys: {type: integer}
        leases: {type: integer}
        bytes: {type: integer}
        quota_bytes: {type: integer}
        watches: {type: integer}
        time_us_per_s: {type: number, description: "Like the other rates, an average over 5 to 10 seconds."}
        requests_per_s: {type: number}
        errors_per_s: {type: number}
        epoch: {type: integer, description: Subtract the counters of two responses only if their epochs are equal.}
        counters:
          type: object
          properties:
            requests:
              type: array
              items:
                type: object
                properties: {kind: {type: string}, status: {type: string}, count: {type: integer}}
            request_count: {type: integer}
            error_count: {type: integer}
            time_us: {type: integer}
            read_bytes: {type: integer}
            written_bytes: {type: integer}
            latency_buckets: {type: array, description: Each request is in one bucket., items: {type: integer}}
            latency_sum_us: {type: integer}
        nodes: {type: array, maxItems: 0, items: {type: object}}
        id: {type: integer, description: "Distinguishes keyspaces of the same name. It can exceed 2^53."}
        state: {enum: [READY, NO_RECORD, NO_DATA, OTHER_DATA], description: READY if the shard could not be read.}
    HotKey:
      type: object
      required: [shard, reads_per_s, writes_per_s]
      properties:
        key: {type: string}
        key_base64: {type: string, description: Replaces key if the key is not valid UTF-8.}
        shard: {type: integer}
        reads_per_s: {type: number}
        writes_per_s: {type: number}
    Keyspace:
      type: object
      required: [name, shard, revision, keys, leases, bytes, quota_bytes, state, id, written]
      properties:
        name: {type: string}
        shard: {type: integer}
        revision: {type: integer}
        keys: {type: integer}
        leases: {type: integer}
        bytes: {type: integer, description: "The size of the keys and values, including the history."}
        quota_bytes: {type: integer, description: "The limit on bytes, or 0 if there is no limit."}
        state:
          description: Whether the keyspace's record matches its shard. Only a ready keyspace serves clients.
          enum: [READY, NO_RECORD, NO_DATA, OTHER_DATA]
        id: {type: integer, description: "Distinguishes keyspaces of the same name. It can exceed 2^53."}
        written: {type: boolean, description: Whether the keyspace has ever been written.}
    User:
      type: object
      required: [name, role, read_base64, write_base64]
      properties:
        name: {type: string}
        role: {enum: [admin, operator, user]}
        read_base64: {$ref: "#/components/schemas/Prefixes"}
        write_base64: {$ref: "#/components/schemas/Prefixes"}
        keyspace:
          description: The keyspace that serves the user's etcd requests. Absent if the user has no keyspace.
          type: object
          required: [name, read_base64, write_base64]
          properties:
            name: {type: string}
            read_base64: {$ref: "#/components/schemas/Prefixes"}
            write_base64: {$ref: "#/components/schemas/Prefixes"}
    Prefixes:
      description: Key prefixes in base64. The empty prefix includes all keys.
      type: array
      items: {type: string}
    Placement:
      type: object
      required: [replication_factor, paused, nodes, step_count, blocked_count, shards_at_zone_risk]
      properties:
        replication_factor: {type: integer}
        replica_difference: {type: integer}
        step_count: {type: integer}
        blocked_count: {type: integer}
        shards_at_zone_risk: {type: integer}
        system_shard: {type: integer}
        registry_index: {type: integer}
        cluster_version:
          type: object
          properties:
            version: {type: string}
            held: {type: boolean}
        paused_until_ms: {type: integer}
        paused: {type: boolean}
        postponed: {type: boolean}
        steps: {type: array, maxItems: 0}
        blocked: {type: array, maxItems: 0}
        blocked_counts:
          type: array
          items:
            type: object
            properties:
              reason: {type: string}
              count: {type: integer}
              shards: {type: array, items: {type: integer}}
        spare_capacity: {type: string, enum: [sufficient, insufficient, no_spare_node, unknown]}
        capacity_shortfall_bytes: {type: integer}
        nodes:
          type: array
          items:
            type: object
            required: [node_id]
            properties:
              node_id: {type: string}
              zone: {type: string}
              decommissioning: {type: boolean}
              down: {type: boolean}
              copies_stalled: {type: boolean}
              replica_count: {type: integer}
              leader_count: {type: integer}
              replica_bytes: {type: integer}
              capacity_bytes: {type: integer}
              above_watermark: {type: boolean}
              blocked_count: {type: integer}
              first_blocked:
                type: object
                properties:
                  shard: {type: integer}
                  reason: {type: string}

    Problem:
      type: object
      required: [code, nodes, shards, count, bytes, category, summary, remedies]
      properties:
        code: {type: string}
        severity: {enum: [WARNING, DEGRADED, UNHEALTHY]}
        reason: {type: string, description: The health reason. Absent for a warning.}
        nodes: {type: array, items: {type: string}}
        shards: {type: array, items: {type: integer}}
        count: {type: integer}
        bytes: {type: integer}
        category: {type: string, description: Text for display.}
        summary: {type: string, description: Text for display.}
        detail: {type: string, description: Text for display.}
        remedies:
          type: array
          items:
            type: object
            required: [action, description, command, only_if_lost]
            properties:
              action: {type: string}
              description: {type: string, description: Text for display.}
              command: {type: array, items: {type: string}}
              only_if_lost: {type: boolean}

    BackupStatus:
      type: object
      required: [target, deletion_suspended]
      properties:
        target: {enum: [healthy, failing, hung, unknown]}
        deletion_suspended:
          type: boolean
          description: Whether the deletion of backups is suspended.
        last_backup:
          description: The last good backup of all shards, if there is one.
          type: object
          required: [started_ms, bytes]
          properties:
            started_ms: {type: integer, description: Milliseconds since the Unix epoch.}
            bytes: {type: integer}
