package norikv

import (
	"context"
	"sort"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/norikv/norikv/proto/clients/go/internal/pb"
)

// EventType is the kind of change that an [Event] reports.
type EventType int

// A key is written, deleted, or removed at the end of its TTL.
const (
	EventPut    = EventType(pb.Event_PUT)
	EventDelete = EventType(pb.Event_DELETE)
	EventExpire = EventType(pb.Event_EXPIRE)
)

// String returns PUT, DELETE or EXPIRE.
func (t EventType) String() string { return pb.Event_Type(t).String() }

// Event is a change of a key. Only a put has a value and a TTL.
type Event struct {
	Type EventType
	Entry
}

// Update is a group of events. A transaction is never split across updates.
type Update struct {
	Events []Event
	// If Reset is set, the events are one put for each existing key, and they replace all earlier
	// state.
	Reset bool
	// A new watch with ResumeToken receives all later events, and may repeat some earlier ones.
	ResumeToken []byte
}

// Watcher delivers the changes of a key or a range. After an outage of any length, it resumes
// without skipping or repeating events. If the cluster no longer has the missed events, the next
// update is a reset. A Watcher is safe for concurrent use.
type Watcher struct {
	updates chan Update
	cancel  context.CancelFunc
	done    chan struct{}

	mu     sync.Mutex
	token  []byte
	err    error
	closed bool
}

// Watch watches a key until ctx ends or the Watcher is closed. Every write that follows the call
// is delivered. The first update is a reset with the current state. Watch accepts [KeysOnly],
// [WithoutInitialState], [WithResumeToken] and [WithWait].
func (c *Client) Watch(ctx context.Context, key string, opts ...Option) (*Watcher, error) {
	return c.watch(ctx, &pb.WatchRequest{Target: &pb.WatchRequest_Key{Key: []byte(key)}}, opts)
}

// WatchRange is like [Client.Watch], but watches a range of keys.
func (c *Client) WatchRange(ctx context.Context, keys Range, opts ...Option) (*Watcher, error) {
	return c.watch(ctx, &pb.WatchRequest{Target: &pb.WatchRequest_Range{Range: keys.encode()}}, opts)
}

func (c *Client) watch(ctx context.Context, request *pb.WatchRequest, opts []Option) (*Watcher, error) {
	creation := c.newCall(ctx)
	o := options{wait: time.Until(creation.deadline)}
	if err := o.apply(kindWatch, opts); err != nil {
		return nil, err
	}
	request.KeysOnly, request.ResumeToken = o.keysOnly, o.resumeToken
	request.SendInitialState = !o.skipState && len(o.resumeToken) == 0

	// The stream outlives this call, so the call's timeout cannot be a deadline of the stream.
	ctx, cancel := context.WithCancel(ctx)
	timeout := time.AfterFunc(o.wait, cancel)
	f := &feed{
		stream:     c.newStream(ctx, &pb.MultiWatchRequest{Action: &pb.MultiWatchRequest_Create{Create: request}}),
		request:    request,
		sinceToken: map[eventID]bool{},
		repeats:    map[eventID]bool{},
	}
	backlog, err := f.synchronize()
	if !timeout.Stop() {
		creation.last = f.last
		err = creation.failure()
	}
	w := &Watcher{updates: make(chan Update), cancel: cancel, done: make(chan struct{}), token: o.resumeToken}
	if err == nil {
		err = c.spawn(func() { w.run(f, backlog) })
	}
	if err != nil {
		f.disconnect()
		cancel()
		return nil, err
	}
	return w, nil
}

// Updates returns the channel of updates, which is closed when the watch ends. A slow receiver
// does not delay other watches or calls. If it falls about 4 MiB behind, the watch is suspended, and
// resumes as after an outage when the receiver has caught up.
func (w *Watcher) Updates() <-chan Update { return w.updates }

// Err returns the reason why the watch ended, such as the error of its context or a revoked
// permission. It returns nil while the watch is running, and if Close ended it.
func (w *Watcher) Err() error {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.err
}

// ResumeToken returns a token for the events that follow the updates received so far, or nil if
// there is none yet. Unlike the token of the last update, it advances while the watch is idle, so it
// does not expire when only other keys are written.
func (w *Watcher) ResumeToken() []byte {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.token
}

// Close ends the watch and closes the channel of updates.
func (w *Watcher) Close() {
	w.mu.Lock()
	w.closed = true
	w.mu.Unlock()
	w.cancel()
	<-w.done
}

func (w *Watcher) run(f *feed, backlog []Update) {
	var err error
	for err == nil {
		var update Update
		if len(backlog) > 0 {
			update, backlog[0], backlog = backlog[0], Update{}, backlog[1:]
		} else if update, _, err = f.next(); err != nil {
			break
		}
		err = w.deliver(f, update)
	}
	if f.ctx.Err() != nil {
		err = f.ctx.Err()
	}
	f.disconnect()
	w.cancel()
	w.mu.Lock()
	if !w.closed {
		w.err = err
	}
	w.mu.Unlock()
	close(w.updates)
	close(w.done)
}

func (w *Watcher) deliver(f *feed, update Update) error {
	if update.Reset || len(update.Events) > 0 {
		f.blocked.Store(true)
		defer f.blocked.Store(false)
		select {
		case w.updates <- update:
		case <-f.ctx.Done():
			return f.ctx.Err()
		case <-f.client.ctx.Done():
			return ErrClosed
		}
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.token = update.ResumeToken
	return nil
}

// feed turns the responses of successive subscriptions into one sequence of updates.
type feed struct {
	*stream
	// request always has the latest resume token.
	request *pb.WatchRequest

	// sinceToken has the events that the current attempt has received since the latest token.
	sinceToken map[eventID]bool
	// repeats has the events that have been delivered, and that the attempt has yet to repeat.
	repeats map[eventID]bool
}

type eventID struct {
	key     string
	version Version
}

// synchronize returns the updates up to the point at which the gateway has caught up.
func (f *feed) synchronize() ([]Update, error) {
	var updates []Update
	for {
		update, synced, err := f.next()
		if updates = append(updates, update); synced || err != nil {
			return updates, err
		}
	}
}

// next returns the next update, which may be empty, and whether its response had the synced flag.
func (f *feed) next() (update Update, synced bool, err error) {
	for {
		if len(f.request.ResumeToken) == 0 {
			update, err = f.readState()
			synced = true
		} else {
			update, synced, err = f.readChanges()
		}
		if err == nil {
			return update, synced, nil
		}
		for id := range f.sinceToken {
			f.repeats[id] = true
			delete(f.sinceToken, id)
		}
		if status.Code(err) == codes.OutOfRange {
			f.request.ResumeToken, f.request.SendInitialState = nil, true
			f.repeats = map[eventID]bool{}
		}
		if err := f.reconnect(err); err != nil {
			return Update{}, false, err
		}
	}
}

// readState reads a new subscription up to the synced flag, because the state is inconsistent
// before it.
func (f *feed) readState() (Update, error) {
	update := Update{Reset: f.request.SendInitialState}
	for synced := false; !synced; {
		response, err := f.receiveEvents()
		if err != nil {
			return Update{}, err
		}
		for _, event := range response.Events {
			update.Events = append(update.Events, decodeEvent(event))
		}
		synced, update.ResumeToken = response.Synced, response.ResumeToken
	}
	if update.Reset {
		update.Events = existingKeys(update.Events)
	}
	f.request.ResumeToken, f.request.SendInitialState = update.ResumeToken, false
	f.progress()
	return update, nil
}

// readChanges reads one response, and omits the events that an earlier attempt has delivered.
func (f *feed) readChanges() (update Update, synced bool, err error) {
	response, err := f.receiveEvents()
	if err != nil {
		return Update{}, false, err
	}
	for _, message := range response.Events {
		event := decodeEvent(message)
		id := eventID{event.Key, event.Version}
		if !f.repeats[id] {
			update.Events = append(update.Events, event)
		}
		delete(f.repeats, id)
		f.sinceToken[id] = true
	}
	if len(response.ResumeToken) > 0 {
		f.request.ResumeToken, f.sinceToken = response.ResumeToken, map[eventID]bool{}
		f.progress()
	}
	update.ResumeToken = f.request.ResumeToken
	return update, response.Synced, nil
}

// receiveEvents is like receive, but skips the kinds of responses that this client does not know.
func (f *feed) receiveEvents() (*pb.WatchResponse, error) {
	for {
		if response, err := f.receive(); err != nil || response.GetResponse() != nil {
			return response.GetResponse(), err
		}
	}
}

// existingKeys reduces events to the last put of each key that still exists, sorted by key.
func existingKeys(events []Event) []Event {
	sort.SliceStable(events, func(i, j int) bool { return events[i].Key < events[j].Key })
	var puts []Event
	for i, event := range events {
		if event.Type == EventPut && (i+1 == len(events) || events[i+1].Key != event.Key) {
			puts = append(puts, event)
		}
	}
	return puts
}

func decodeEvent(m *pb.Event) Event { return Event{EventType(m.Type), decodeEntry(m.Kv)} }
