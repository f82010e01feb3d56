package norikv

import (
	"errors"
	"fmt"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// Compare errors with these values by using [errors.Is].
var (
	// ErrConflict means that a condition was not met. Nothing was written.
	ErrConflict = errors.New("norikv: conflict")

	// ErrUnavailable means that transient failures outlasted the deadline. A write may or may not
	// have been applied.
	ErrUnavailable = errors.New("norikv: cluster unavailable")

	// ErrAwaitingRestore means that a recovery has closed the shard until an operator restores or
	// accepts it. The error also matches ErrUnavailable.
	ErrAwaitingRestore = fmt.Errorf("%w until an operator intervenes", ErrUnavailable)

	// ErrTLS means that no gateway was reached, and at least one TLS handshake was rejected.
	// It also occurs if only one side uses TLS.
	ErrTLS = errors.New("norikv: TLS handshake failed")

	// ErrLockHeld means that another client held the lock when the wait ended.
	ErrLockHeld = errors.New("norikv: lock held by another client")

	// ErrLockLost means that a lock is no longer held.
	ErrLockLost = errors.New("norikv: lock lost")

	// ErrSnapshotLost means that the snapshot of a scan is no longer available, for example because
	// its node has failed or the scan has paused for 30 seconds. Start the scan again.
	ErrSnapshotLost = errors.New("norikv: the snapshot of the scan was lost")

	// ErrClosed means that the client has been closed.
	ErrClosed = errors.New("norikv: client closed")
)

// Error is a failed request. If the request was retried, it describes the last failure.
type Error struct {
	// Code and Message are the gRPC status. Requests that the client rejects without sending them
	// have the code InvalidArgument.
	Code    codes.Code
	Message string

	// Conflicts is set if a transaction failed with ErrConflict. It maps the position of each
	// failed operation to the current version of its key.
	Conflicts map[int]Version

	// kind is one of the errors above, or nil.
	kind error
	// cause is the error of the context or the TLS handshake, or nil.
	cause error
}

func (e *Error) Error() string {
	if e.kind != nil {
		return fmt.Sprintf("%v: %s", e.kind, e.Message)
	}
	return fmt.Sprintf("norikv: %v: %s", e.Code, e.Message)
}

// Is reports whether target is the error of this package that classifies e.
func (e *Error) Is(target error) bool { return errors.Is(e.kind, target) }

// Unwrap returns [context.DeadlineExceeded] if the time ran out, or the cause of an [ErrTLS].
func (e *Error) Unwrap() error { return e.cause }

// GRPCStatus allows e to be passed to [status.Code].
func (e *Error) GRPCStatus() *status.Status { return status.New(e.Code, e.Message) }

// statusError classifies a gRPC status. The message prefixes are a stable part of the API.
func statusError(code codes.Code, message string) *Error {
	e := &Error{Code: code, Message: message}
	switch {
	case e.hasPrefix("AWAITING_RESTORE"):
		e.kind = ErrAwaitingRestore
	case e.hasTransportCode(), e.hasPrefix("OVERLOADED", "DISK_FULL", "RETRY_WINDOW"):
		e.kind = ErrUnavailable
	case code == codes.AlreadyExists, e.hasPrefix("version mismatch", "the key does not exist"):
		e.kind = ErrConflict
	case e.hasPrefix("SNAPSHOT_LOST"):
		e.kind = ErrSnapshotLost
	}
	return e
}

func invalidf(format string, args ...any) error {
	return &Error{Code: codes.InvalidArgument, Message: fmt.Sprintf(format, args...)}
}

// transient reports whether a retry may succeed.
func (e *Error) transient() bool { return e.kind == ErrUnavailable }

// rejected reports whether a transient failure guarantees that the attempt had no effect.
func (e *Error) rejected() bool {
	return e.hasPrefix("NOT_LEADER", "QUORUM_UNAVAILABLE", "SHARD_QUARANTINED", "RESTORING",
		"OVERLOADED", "DISK_FULL", "RETRY_WINDOW")
}

// fromGateway reports whether the status is known to come from a gateway, and not from gRPC.
func (e *Error) fromGateway() bool {
	return !e.hasTransportCode() || e.rejected() ||
		e.hasPrefix("AWAITING_RESTORE", "COMMIT_TIMEOUT", "internal error, id")
}

// needsFailover reports whether another gateway may avoid the failure. Timeouts and overload do not
// qualify, because new connections would add to the load.
func (e *Error) needsFailover() bool {
	return e.transient() &&
		(e.Code == codes.Unavailable || e.Code != codes.DeadlineExceeded && !e.fromGateway())
}

// hasTransportCode reports whether gRPC uses e's code for a timeout or a broken connection.
func (e *Error) hasTransportCode() bool {
	switch e.Code {
	case codes.Unavailable, codes.DeadlineExceeded, codes.Canceled, codes.Internal, codes.Unknown:
		return true
	}
	return false
}

func (e *Error) hasPrefix(prefixes ...string) bool {
	for _, prefix := range prefixes {
		if strings.HasPrefix(e.Message, prefix) {
			return true
		}
	}
	return false
}

// isTransient reports whether err is an *Error that a retry may avoid.
func isTransient(err error) bool {
	e, ok := err.(*Error)
	return ok && e.transient()
}
