from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class BatchRequest(_message.Message):
    __slots__ = ["ops"]
    OPS_FIELD_NUMBER: _ClassVar[int]
    ops: _containers.RepeatedCompositeFieldContainer[Op]
    def __init__(self, ops: _Optional[_Iterable[_Union[Op, _Mapping]]] = ...) -> None: ...

class BatchResponse(_message.Message):
    __slots__ = ["failed_count", "results"]
    FAILED_COUNT_FIELD_NUMBER: _ClassVar[int]
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    failed_count: int
    results: _containers.RepeatedCompositeFieldContainer[OpResult]
    def __init__(self, results: _Optional[_Iterable[_Union[OpResult, _Mapping]]] = ..., failed_count: _Optional[int] = ...) -> None: ...

class CheckRequest(_message.Message):
    __slots__ = ["if_match", "key"]
    IF_MATCH_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    if_match: Version
    key: bytes
    def __init__(self, key: _Optional[bytes] = ..., if_match: _Optional[_Union[Version, _Mapping]] = ...) -> None: ...

class CheckResponse(_message.Message):
    __slots__ = []
    def __init__(self) -> None: ...

class DeleteRequest(_message.Message):
    __slots__ = ["idempotency_key", "if_match", "key", "retry_until_ms"]
    IDEMPOTENCY_KEY_FIELD_NUMBER: _ClassVar[int]
    IF_MATCH_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    RETRY_UNTIL_MS_FIELD_NUMBER: _ClassVar[int]
    idempotency_key: str
    if_match: Version
    key: bytes
    retry_until_ms: int
    def __init__(self, key: _Optional[bytes] = ..., idempotency_key: _Optional[str] = ..., if_match: _Optional[_Union[Version, _Mapping]] = ..., retry_until_ms: _Optional[int] = ...) -> None: ...

class DeleteResponse(_message.Message):
    __slots__ = ["tombstoned", "version"]
    TOMBSTONED_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    tombstoned: bool
    version: Version
    def __init__(self, tombstoned: bool = ..., version: _Optional[_Union[Version, _Mapping]] = ...) -> None: ...

class Event(_message.Message):
    __slots__ = ["kv", "type"]
    class Type(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = []
    DELETE: Event.Type
    EXPIRE: Event.Type
    KV_FIELD_NUMBER: _ClassVar[int]
    PUT: Event.Type
    TYPE_FIELD_NUMBER: _ClassVar[int]
    kv: KeyValue
    type: Event.Type
    def __init__(self, type: _Optional[_Union[Event.Type, str]] = ..., kv: _Optional[_Union[KeyValue, _Mapping]] = ...) -> None: ...

class GetRequest(_message.Message):
    __slots__ = ["consistency", "key"]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    consistency: str
    key: bytes
    def __init__(self, key: _Optional[bytes] = ..., consistency: _Optional[str] = ...) -> None: ...

class GetResponse(_message.Message):
    __slots__ = ["meta", "value", "version"]
    class MetaEntry(_message.Message):
        __slots__ = ["key", "value"]
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    META_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    meta: _containers.ScalarMap[str, str]
    value: bytes
    version: Version
    def __init__(self, value: _Optional[bytes] = ..., version: _Optional[_Union[Version, _Mapping]] = ..., meta: _Optional[_Mapping[str, str]] = ...) -> None: ...

class GetTimeRequest(_message.Message):
    __slots__ = []
    def __init__(self) -> None: ...

class GetTimeResponse(_message.Message):
    __slots__ = ["idempotency_ttl_ms", "time_ms"]
    IDEMPOTENCY_TTL_MS_FIELD_NUMBER: _ClassVar[int]
    TIME_MS_FIELD_NUMBER: _ClassVar[int]
    idempotency_ttl_ms: int
    time_ms: int
    def __init__(self, time_ms: _Optional[int] = ..., idempotency_ttl_ms: _Optional[int] = ...) -> None: ...

class HeartbeatRequest(_message.Message):
    __slots__ = ["interval_ms"]
    INTERVAL_MS_FIELD_NUMBER: _ClassVar[int]
    interval_ms: int
    def __init__(self, interval_ms: _Optional[int] = ...) -> None: ...

class HeartbeatResponse(_message.Message):
    __slots__ = []
    def __init__(self) -> None: ...

class IncrementRequest(_message.Message):
    __slots__ = ["delta", "idempotency_key", "key", "retry_until_ms", "ttl_ms"]
    DELTA_FIELD_NUMBER: _ClassVar[int]
    IDEMPOTENCY_KEY_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    RETRY_UNTIL_MS_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    delta: int
    idempotency_key: str
    key: bytes
    retry_until_ms: int
    ttl_ms: int
    def __init__(self, key: _Optional[bytes] = ..., delta: _Optional[int] = ..., ttl_ms: _Optional[int] = ..., idempotency_key: _Optional[str] = ..., retry_until_ms: _Optional[int] = ...) -> None: ...

class IncrementResponse(_message.Message):
    __slots__ = ["ttl_ms", "value", "version"]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    ttl_ms: int
    value: int
    version: Version
    def __init__(self, value: _Optional[int] = ..., version: _Optional[_Union[Version, _Mapping]] = ..., ttl_ms: _Optional[int] = ...) -> None: ...

class KeyRange(_message.Message):
    __slots__ = ["end", "prefix", "start"]
    END_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    end: bytes
    prefix: bytes
    start: bytes
    def __init__(self, prefix: _Optional[bytes] = ..., start: _Optional[bytes] = ..., end: _Optional[bytes] = ...) -> None: ...

class KeyValue(_message.Message):
    __slots__ = ["key", "ttl_ms", "value", "version"]
    KEY_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    ttl_ms: int
    value: bytes
    version: Version
    def __init__(self, key: _Optional[bytes] = ..., value: _Optional[bytes] = ..., version: _Optional[_Union[Version, _Mapping]] = ..., ttl_ms: _Optional[int] = ...) -> None: ...

class MultiWatchRequest(_message.Message):
    __slots__ = ["cancel", "create", "wait_for_lock", "watch_id"]
    CANCEL_FIELD_NUMBER: _ClassVar[int]
    CREATE_FIELD_NUMBER: _ClassVar[int]
    WAIT_FOR_LOCK_FIELD_NUMBER: _ClassVar[int]
    WATCH_ID_FIELD_NUMBER: _ClassVar[int]
    cancel: WatchCancel
    create: WatchRequest
    wait_for_lock: WaitForLockRequest
    watch_id: int
    def __init__(self, watch_id: _Optional[int] = ..., create: _Optional[_Union[WatchRequest, _Mapping]] = ..., cancel: _Optional[_Union[WatchCancel, _Mapping]] = ..., wait_for_lock: _Optional[_Union[WaitForLockRequest, _Mapping]] = ...) -> None: ...

class MultiWatchResponse(_message.Message):
    __slots__ = ["end", "lock", "response", "watch_id"]
    END_FIELD_NUMBER: _ClassVar[int]
    LOCK_FIELD_NUMBER: _ClassVar[int]
    RESPONSE_FIELD_NUMBER: _ClassVar[int]
    WATCH_ID_FIELD_NUMBER: _ClassVar[int]
    end: WatchEnd
    lock: WaitForLockResponse
    response: WatchResponse
    watch_id: int
    def __init__(self, watch_id: _Optional[int] = ..., response: _Optional[_Union[WatchResponse, _Mapping]] = ..., end: _Optional[_Union[WatchEnd, _Mapping]] = ..., lock: _Optional[_Union[WaitForLockResponse, _Mapping]] = ...) -> None: ...

class Op(_message.Message):
    __slots__ = ["check", "delete", "get", "increment", "put", "touch"]
    CHECK_FIELD_NUMBER: _ClassVar[int]
    DELETE_FIELD_NUMBER: _ClassVar[int]
    GET_FIELD_NUMBER: _ClassVar[int]
    INCREMENT_FIELD_NUMBER: _ClassVar[int]
    PUT_FIELD_NUMBER: _ClassVar[int]
    TOUCH_FIELD_NUMBER: _ClassVar[int]
    check: CheckRequest
    delete: DeleteRequest
    get: GetRequest
    increment: IncrementRequest
    put: PutRequest
    touch: TouchRequest
    def __init__(self, get: _Optional[_Union[GetRequest, _Mapping]] = ..., put: _Optional[_Union[PutRequest, _Mapping]] = ..., delete: _Optional[_Union[DeleteRequest, _Mapping]] = ..., increment: _Optional[_Union[IncrementRequest, _Mapping]] = ..., check: _Optional[_Union[CheckRequest, _Mapping]] = ..., touch: _Optional[_Union[TouchRequest, _Mapping]] = ...) -> None: ...

class OpResult(_message.Message):
    __slots__ = ["check", "code", "current_version", "delete", "get", "increment", "message", "put", "touch"]
    CHECK_FIELD_NUMBER: _ClassVar[int]
    CODE_FIELD_NUMBER: _ClassVar[int]
    CURRENT_VERSION_FIELD_NUMBER: _ClassVar[int]
    DELETE_FIELD_NUMBER: _ClassVar[int]
    GET_FIELD_NUMBER: _ClassVar[int]
    INCREMENT_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    PUT_FIELD_NUMBER: _ClassVar[int]
    TOUCH_FIELD_NUMBER: _ClassVar[int]
    check: CheckResponse
    code: int
    current_version: Version
    delete: DeleteResponse
    get: GetResponse
    increment: IncrementResponse
    message: str
    put: PutResponse
    touch: TouchResponse
    def __init__(self, code: _Optional[int] = ..., message: _Optional[str] = ..., get: _Optional[_Union[GetResponse, _Mapping]] = ..., put: _Optional[_Union[PutResponse, _Mapping]] = ..., delete: _Optional[_Union[DeleteResponse, _Mapping]] = ..., increment: _Optional[_Union[IncrementResponse, _Mapping]] = ..., check: _Optional[_Union[CheckResponse, _Mapping]] = ..., touch: _Optional[_Union[TouchResponse, _Mapping]] = ..., current_version: _Optional[_Union[Version, _Mapping]] = ...) -> None: ...

class PipelineCall(_message.Message):
    __slots__ = ["cancel", "delete", "get", "id", "increment", "put", "timeout_ms", "touch", "txn"]
    CANCEL_FIELD_NUMBER: _ClassVar[int]
    DELETE_FIELD_NUMBER: _ClassVar[int]
    GET_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    INCREMENT_FIELD_NUMBER: _ClassVar[int]
    PUT_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_MS_FIELD_NUMBER: _ClassVar[int]
    TOUCH_FIELD_NUMBER: _ClassVar[int]
    TXN_FIELD_NUMBER: _ClassVar[int]
    cancel: bool
    delete: DeleteRequest
    get: GetRequest
    id: int
    increment: IncrementRequest
    put: PutRequest
    timeout_ms: int
    touch: TouchRequest
    txn: TxnRequest
    def __init__(self, id: _Optional[int] = ..., timeout_ms: _Optional[int] = ..., get: _Optional[_Union[GetRequest, _Mapping]] = ..., put: _Optional[_Union[PutRequest, _Mapping]] = ..., delete: _Optional[_Union[DeleteRequest, _Mapping]] = ..., increment: _Optional[_Union[IncrementRequest, _Mapping]] = ..., touch: _Optional[_Union[TouchRequest, _Mapping]] = ..., txn: _Optional[_Union[TxnRequest, _Mapping]] = ..., cancel: bool = ...) -> None: ...

class PipelineError(_message.Message):
    __slots__ = ["code", "message"]
    CODE_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    code: int
    message: str
    def __init__(self, code: _Optional[int] = ..., message: _Optional[str] = ...) -> None: ...

class PipelineRequest(_message.Message):
    __slots__ = ["calls"]
    CALLS_FIELD_NUMBER: _ClassVar[int]
    calls: _containers.RepeatedCompositeFieldContainer[PipelineCall]
    def __init__(self, calls: _Optional[_Iterable[_Union[PipelineCall, _Mapping]]] = ...) -> None: ...

class PipelineResponse(_message.Message):
    __slots__ = ["results"]
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    results: _containers.RepeatedCompositeFieldContainer[PipelineResult]
    def __init__(self, results: _Optional[_Iterable[_Union[PipelineResult, _Mapping]]] = ...) -> None: ...

class PipelineResult(_message.Message):
    __slots__ = ["delete", "error", "get", "id", "increment", "put", "touch", "txn"]
    DELETE_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    GET_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    INCREMENT_FIELD_NUMBER: _ClassVar[int]
    PUT_FIELD_NUMBER: _ClassVar[int]
    TOUCH_FIELD_NUMBER: _ClassVar[int]
    TXN_FIELD_NUMBER: _ClassVar[int]
    delete: DeleteResponse
    error: PipelineError
    get: GetResponse
    id: int
    increment: IncrementResponse
    put: PutResponse
    touch: TouchResponse
    txn: TxnResponse
    def __init__(self, id: _Optional[int] = ..., error: _Optional[_Union[PipelineError, _Mapping]] = ..., get: _Optional[_Union[GetResponse, _Mapping]] = ..., put: _Optional[_Union[PutResponse, _Mapping]] = ..., delete: _Optional[_Union[DeleteResponse, _Mapping]] = ..., increment: _Optional[_Union[IncrementResponse, _Mapping]] = ..., touch: _Optional[_Union[TouchResponse, _Mapping]] = ..., txn: _Optional[_Union[TxnResponse, _Mapping]] = ...) -> None: ...

class PutRequest(_message.Message):
    __slots__ = ["idempotency_key", "if_match", "keep_ttl", "key", "retry_until_ms", "ttl_ms", "value"]
    IDEMPOTENCY_KEY_FIELD_NUMBER: _ClassVar[int]
    IF_MATCH_FIELD_NUMBER: _ClassVar[int]
    KEEP_TTL_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    RETRY_UNTIL_MS_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    idempotency_key: str
    if_match: Version
    keep_ttl: bool
    key: bytes
    retry_until_ms: int
    ttl_ms: int
    value: bytes
    def __init__(self, key: _Optional[bytes] = ..., value: _Optional[bytes] = ..., ttl_ms: _Optional[int] = ..., idempotency_key: _Optional[str] = ..., if_match: _Optional[_Union[Version, _Mapping]] = ..., retry_until_ms: _Optional[int] = ..., keep_ttl: bool = ...) -> None: ...

class PutResponse(_message.Message):
    __slots__ = ["meta", "version"]
    class MetaEntry(_message.Message):
        __slots__ = ["key", "value"]
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    META_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    meta: _containers.ScalarMap[str, str]
    version: Version
    def __init__(self, version: _Optional[_Union[Version, _Mapping]] = ..., meta: _Optional[_Mapping[str, str]] = ...) -> None: ...

class ScanRequest(_message.Message):
    __slots__ = ["consistency", "keys_only", "limit", "page_token", "prefer_snapshot", "range", "reverse", "segment", "total_segments"]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    KEYS_ONLY_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    PREFER_SNAPSHOT_FIELD_NUMBER: _ClassVar[int]
    RANGE_FIELD_NUMBER: _ClassVar[int]
    REVERSE_FIELD_NUMBER: _ClassVar[int]
    SEGMENT_FIELD_NUMBER: _ClassVar[int]
    TOTAL_SEGMENTS_FIELD_NUMBER: _ClassVar[int]
    consistency: str
    keys_only: bool
    limit: int
    page_token: bytes
    prefer_snapshot: bool
    range: KeyRange
    reverse: bool
    segment: int
    total_segments: int
    def __init__(self, range: _Optional[_Union[KeyRange, _Mapping]] = ..., limit: _Optional[int] = ..., page_token: _Optional[bytes] = ..., reverse: bool = ..., keys_only: bool = ..., consistency: _Optional[str] = ..., segment: _Optional[int] = ..., total_segments: _Optional[int] = ..., prefer_snapshot: bool = ...) -> None: ...

class ScanResponse(_message.Message):
    __slots__ = ["is_snapshot", "items", "next_page_token"]
    IS_SNAPSHOT_FIELD_NUMBER: _ClassVar[int]
    ITEMS_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    is_snapshot: bool
    items: _containers.RepeatedCompositeFieldContainer[KeyValue]
    next_page_token: bytes
    def __init__(self, items: _Optional[_Iterable[_Union[KeyValue, _Mapping]]] = ..., next_page_token: _Optional[bytes] = ..., is_snapshot: bool = ...) -> None: ...

class TouchRequest(_message.Message):
    __slots__ = ["idempotency_key", "if_match", "key", "retry_until_ms", "ttl_ms"]
    IDEMPOTENCY_KEY_FIELD_NUMBER: _ClassVar[int]
    IF_MATCH_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    RETRY_UNTIL_MS_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    idempotency_key: str
    if_match: Version
    key: bytes
    retry_until_ms: int
    ttl_ms: int
    def __init__(self, key: _Optional[bytes] = ..., ttl_ms: _Optional[int] = ..., idempotency_key: _Optional[str] = ..., if_match: _Optional[_Union[Version, _Mapping]] = ..., retry_until_ms: _Optional[int] = ...) -> None: ...

class TouchResponse(_message.Message):
    __slots__ = ["version"]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    version: Version
    def __init__(self, version: _Optional[_Union[Version, _Mapping]] = ...) -> None: ...

class TxnRequest(_message.Message):
    __slots__ = ["idempotency_key", "ops", "retry_until_ms"]
    IDEMPOTENCY_KEY_FIELD_NUMBER: _ClassVar[int]
    OPS_FIELD_NUMBER: _ClassVar[int]
    RETRY_UNTIL_MS_FIELD_NUMBER: _ClassVar[int]
    idempotency_key: str
    ops: _containers.RepeatedCompositeFieldContainer[Op]
    retry_until_ms: int
    def __init__(self, ops: _Optional[_Iterable[_Union[Op, _Mapping]]] = ..., idempotency_key: _Optional[str] = ..., retry_until_ms: _Optional[int] = ...) -> None: ...

class TxnResponse(_message.Message):
    __slots__ = ["results", "succeeded", "version"]
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    SUCCEEDED_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    results: _containers.RepeatedCompositeFieldContainer[OpResult]
    succeeded: bool
    version: Version
    def __init__(self, succeeded: bool = ..., version: _Optional[_Union[Version, _Mapping]] = ..., results: _Optional[_Iterable[_Union[OpResult, _Mapping]]] = ...) -> None: ...

class Version(_message.Message):
    __slots__ = ["index", "term"]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    index: int
    term: int
    def __init__(self, term: _Optional[int] = ..., index: _Optional[int] = ...) -> None: ...

class WaitForLockRequest(_message.Message):
    __slots__ = ["heartbeat_interval_ms", "key"]
    HEARTBEAT_INTERVAL_MS_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    heartbeat_interval_ms: int
    key: bytes
    def __init__(self, key: _Optional[bytes] = ..., heartbeat_interval_ms: _Optional[int] = ...) -> None: ...

class WaitForLockResponse(_message.Message):
    __slots__ = ["state"]
    class State(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = []
    QUEUED: WaitForLockResponse.State
    STATE_FIELD_NUMBER: _ClassVar[int]
    TURN: WaitForLockResponse.State
    UNKNOWN: WaitForLockResponse.State
    state: WaitForLockResponse.State
    def __init__(self, state: _Optional[_Union[WaitForLockResponse.State, str]] = ...) -> None: ...

class WatchCancel(_message.Message):
    __slots__ = []
    def __init__(self) -> None: ...

class WatchEnd(_message.Message):
    __slots__ = ["code", "message"]
    CODE_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    code: int
    message: str
    def __init__(self, code: _Optional[int] = ..., message: _Optional[str] = ...) -> None: ...

class WatchRequest(_message.Message):
    __slots__ = ["heartbeat_interval_ms", "key", "keys_only", "range", "resume_token", "send_initial_state"]
    HEARTBEAT_INTERVAL_MS_FIELD_NUMBER: _ClassVar[int]
    KEYS_ONLY_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    RANGE_FIELD_NUMBER: _ClassVar[int]
    RESUME_TOKEN_FIELD_NUMBER: _ClassVar[int]
    SEND_INITIAL_STATE_FIELD_NUMBER: _ClassVar[int]
    heartbeat_interval_ms: int
    key: bytes
    keys_only: bool
    range: KeyRange
    resume_token: bytes
    send_initial_state: bool
    def __init__(self, key: _Optional[bytes] = ..., range: _Optional[_Union[KeyRange, _Mapping]] = ..., send_initial_state: bool = ..., resume_token: _Optional[bytes] = ..., keys_only: bool = ..., heartbeat_interval_ms: _Optional[int] = ...) -> None: ...

class WatchResponse(_message.Message):
    __slots__ = ["events", "resume_token", "synced"]
    EVENTS_FIELD_NUMBER: _ClassVar[int]
    RESUME_TOKEN_FIELD_NUMBER: _ClassVar[int]
    SYNCED_FIELD_NUMBER: _ClassVar[int]
    events: _containers.RepeatedCompositeFieldContainer[Event]
    resume_token: bytes
    synced: bool
    def __init__(self, events: _Optional[_Iterable[_Union[Event, _Mapping]]] = ..., synced: bool = ..., resume_token: _Optional[bytes] = ...) -> None: ...
