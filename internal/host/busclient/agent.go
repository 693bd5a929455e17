package busclient

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/hex"
	"encoding/json"
	"errors"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"time"
	"unicode/utf8"

	"muster.internal/internal/domain/backoff"
	"muster.internal/internal/proto/setup"
	"muster.internal/internal/sys/ctxtime"
)

// ErrReboot is returned by Run when a script has requested a reboot by exiting with setup.ExitReboot.
// Before Run returns it, the script's result is sent to the booter with exit status 0.
var ErrReboot = errors.New("the script requested a reboot")

// MaxOutput is the maximum number of bytes of each output stream in a reply. Longer
// output keeps its end.
const MaxOutput = 2 << 20

// A Message is a script to run. Env is its entire environment; nil means the agent's
// own.
type Message struct {
	ID     string
	Type   string // always "script"
	Script string
	Env    map[string]string
}

// A Reply is the result of a script.
type Reply struct {
	ExitStatus int
	Stdout     string
	Stderr     string
}

// An Agent keeps a new machine connected to its booter over AMQP (the boot bus), and runs the scripts
// that the booter sends. It runs until its context ends or a script requests a reboot. Zero durations
// default to those of the agent that comes with SmartOS, whose protocol this one speaks.
type Agent struct {
	Options
	// Sysinfo returns the machine's description. It is called each time the machine
	// announces itself to the booter.
	Sysinfo func(ctx context.Context) (json.RawMessage, error)
	// SysinfoChanged may be nil. A value on it makes the agent send Sysinfo to the booter at once.
	SysinfoChanged <-chan struct{}
	// Handle runs a script. Calls may be concurrent.
	Handle func(ctx context.Context, m Message) Reply
	Log    *slog.Logger

	AnnounceInterval time.Duration // default 60 s
	RetryError       time.Duration // delay after a broken or refused connection; default 1 s, doubling up to RetryClosed
	RetryClosed      time.Duration // delay after the booter closes the connection; default 30 s

	mu          sync.Mutex
	conn        *Conn
	reconnected chan struct{} // closed when a new connection is established
	replies     []reply
	seen        []string // IDs of recently run scripts
	running     []string // IDs of running scripts
	work        sync.WaitGroup
}

// A reply is a script's encoded result, with its AMQP routing key. It is kept after sending, in case it
// did not reach the booter. Each new connection resends the last few replies with their original IDs,
// and the booter ignores duplicates. SmartOS's own agent does not resend replies.
type reply struct {
	key  string
	body []byte
}

// Limits on retained replies and IDs.
const (
	keptReplies = 4
	keptIDs     = 64
	maxReply    = 5 << 20 // bytes in one encoded reply, and in all retained replies together
)

// Run connects and reconnects until ctx ends or a script requests a reboot (ErrReboot).
// It waits for running scripts before returning.
func (a *Agent) Run(ctx context.Context) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	a.reconnected = make(chan struct{})
	minWait := cmp.Or(a.RetryError, time.Second)
	maxWait := cmp.Or(a.RetryClosed, 30*time.Second)
	started := false
	for wait := minWait; ctx.Err() == nil; {
		c, err := Dial(ctx, a.Options)
		if err == nil {
			wait = minWait
			err = a.serveConn(ctx, cancel, c, &started)
			c.Close()
		}
		if ctx.Err() != nil {
			break
		}
		if errors.Is(err, ErrClosed) {
			wait = maxWait
		}
		a.Log.Warn("boot bus: not connected; retrying", "error", err, "in", wait)
		ctxtime.Sleep(ctx, wait)
		wait = backoff.Next(wait, 0, maxWait)
	}
	cancel(nil)
	a.work.Wait()
	if cause := context.Cause(ctx); errors.Is(cause, ErrReboot) {
		return ErrReboot
	}
	return ctx.Err()
}

// serveConn serves one connection until it ends. *started records, across connections, whether the
// startup announcement has been sent.
func (a *Agent) serveConn(ctx context.Context, cancel context.CancelCauseFunc, c *Conn, started *bool) error {
	a.mu.Lock()
	a.conn = c
	close(a.reconnected)
	a.reconnected = make(chan struct{})
	kept := slices.Clone(a.replies)
	received := a.receivedRequests()
	a.mu.Unlock()
	isReconnect := *started
	if !*started { // send the startup announcement once per boot, like the stock SmartOS agent
		if err := a.announce(ctx, c, "ur.startup."+a.UUID); err != nil {
			return err
		}
		*started = true
	}
	if err := a.announce(ctx, c, "ur.sysinfo."+a.UUID+"."+randomID()); err != nil {
		return err
	}
	for _, r := range kept { // after the sysinfo, so that the booter knows the sender
		if err := c.Publish(r.key, r.body); err != nil {
			return err
		}
	}
	if isReconnect { // the list lets the booter detect requests that were lost on the previous connection
		if err := c.Publish("ur.received."+a.UUID, received); err != nil {
			return err
		}
	}
	t := time.NewTicker(cmp.Or(a.AnnounceInterval, time.Minute))
	defer t.Stop()
	for {
		var err error
		select {
		case d := <-c.in:
			err = a.handleDelivery(ctx, cancel, c, d)
		case <-t.C:
			err = a.announce(ctx, c, "ur.sysinfo."+a.UUID+"."+randomID())
		case <-a.SysinfoChanged:
			err = a.announce(ctx, c, "ur.sysinfo."+a.UUID+"."+randomID())
		case <-c.ended:
			return c.err
		case <-ctx.Done():
			return ctx.Err()
		}
		if err != nil {
			return err
		}
	}
}

// receivedRequests encodes the IDs of recent and running requests. a.mu must be held.
// It is called at the start of a connection, when the previous connection can deliver nothing more, so
// the booter can conclude that a request which is not listed was lost.
func (a *Agent) receivedRequests() []byte {
	ids := slices.Clone(a.seen)
	for _, id := range a.running {
		if !slices.Contains(ids, id) {
			ids = append(ids, id)
		}
	}
	b, err := json.Marshal(struct {
		Requests []string `json:"requests"`
	}{append([]string{}, ids...)})
	if err != nil {
		panic(err) // strings always marshal
	}
	return b
}

func (a *Agent) announce(ctx context.Context, c *Conn, key string) error {
	info, err := a.Sysinfo(ctx)
	if err != nil {
		a.Log.Error("boot bus: cannot collect sysinfo; will retry", "error", err)
		return nil
	}
	return c.Publish(key, info)
}

// handleDelivery processes one message from the booter. Like SmartOS's own agent, it ignores messages that
// are malformed or addressed to another machine.
func (a *Agent) handleDelivery(ctx context.Context, cancel context.CancelCauseFunc, c *Conn, d Delivery) error {
	words := strings.SplitN(d.Key, ".", 4) // ur.ACTION.TARGET, and optionally .ID
	if len(words) < 3 || words[0] != "ur" || !json.Valid(d.Body) {
		return nil
	}
	action, target := words[1], words[2]
	id := ""
	if len(words) == 4 {
		id = words[3]
	}
	isForThisMachine := target == a.UUID || target == a.UUID+"-"+a.MAC
	switch {
	case action == "broadcast" && target == "sysinfo" && id != "":
		return a.announce(ctx, c, "ur.execute-reply."+a.UUID+"."+id)
	case action == "ping" && target == a.UUID:
		return a.answerPing(c, d.Body)
	case action == "execute" && id != "" && isForThisMachine:
		a.startScript(ctx, cancel, id, d.Body)
	}
	return nil
}

func (a *Agent) answerPing(c *Conn, body []byte) error {
	var ping struct {
		ClientID string `json:"client_id"`
		ID       string `json:"id"`
	}
	if json.Unmarshal(body, &ping) != nil {
		return nil
	}
	b, err := json.Marshal(struct {
		ReqID     string `json:"req_id"`
		Timestamp string `json:"timestamp"`
	}{ping.ID, time.Now().UTC().Format(time.RFC3339Nano)})
	if err != nil {
		return nil
	}
	key := "ur.ack" + ping.ClientID + "." + a.UUID
	if len(key) > 255 {
		return nil // too long for an AMQP routing key
	}
	return c.Publish(key, b)
}

// startScript runs a script in the background, at most once per ID.
func (a *Agent) startScript(ctx context.Context, cancel context.CancelCauseFunc, id string, body []byte) {
	var m Message
	if json.Unmarshal(body, &m) != nil || m.Type != "script" {
		return
	}
	m.ID = id
	a.mu.Lock()
	isDuplicate := slices.Contains(a.seen, id)
	if !isDuplicate {
		a.seen = append(a.seen, id)
		a.seen = a.seen[max(0, len(a.seen)-keptIDs):]
		a.running = append(a.running, id)
	}
	a.mu.Unlock()
	if isDuplicate {
		return
	}
	a.work.Go(func() {
		r := a.Handle(ctx, m)
		reboot := r.ExitStatus == setup.ExitReboot
		if reboot {
			r.ExitStatus = 0
		}
		out := reply{"ur.execute-reply." + a.UUID + "." + id, encodeReply(r)}
		c := a.retainReply(id, out)
		if c != nil {
			c.Publish(out.key, out.body) // without a connection, or on failure, the next connection resends it
		}
		if reboot {
			a.awaitDelivery(ctx, out)
			ctxtime.Sleep(ctx, time.Second) // wait before rebooting, like the stock SmartOS agent
			cancel(ErrReboot)
		}
	})
}

// retainReply marks the script with the given ID as finished, and keeps its reply for resending. It
// returns the latest connection to the booter.
func (a *Agent) retainReply(id string, r reply) *Conn {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.running = slices.DeleteFunc(a.running, func(other string) bool { return other == id })
	a.replies = append(a.replies, r)
	// Drop the oldest replies that exceed the limits. The newest reply is kept whatever its size.
	size := 0
	for i, kept := range slices.Backward(a.replies) {
		size += len(kept.body)
		count := len(a.replies) - i
		if count > keptReplies || (count > 1 && size > maxReply) {
			a.replies = slices.Clone(a.replies[i+1:])
			break
		}
	}
	return a.conn
}

// awaitDelivery waits up to ten seconds for the booter to read a script's reply. If the
// reply is lost, the control plane learns that the setup succeeded when the machine
// reboots and uses its new key.
func (a *Agent) awaitDelivery(ctx context.Context, r reply) {
	ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	for ctx.Err() == nil {
		a.mu.Lock()
		c, reconnected := a.conn, a.reconnected
		a.mu.Unlock()
		if c.Sync(ctx) == nil {
			return
		}
		select { // a new connection resends the reply
		case <-reconnected:
		case <-ctx.Done():
		}
	}
	a.Log.Warn("boot bus: rebooting, although the booter may not have received the reply", "reply", r.key)
}

// encodeReply encodes a reply in at most maxReply bytes, keeping the end of long output. JSON escapes can
// multiply the size of the output, so it halves the amount that it keeps until the result fits.
func encodeReply(r Reply) []byte {
	for limit := MaxOutput; ; limit /= 2 {
		r.Stdout, r.Stderr = lastBytes(r.Stdout, limit), lastBytes(r.Stderr, limit)
		b, err := json.Marshal(struct {
			ExitStatus int    `json:"exit_status"`
			Stdout     string `json:"stdout"`
			Stderr     string `json:"stderr"`
		}{r.ExitStatus, r.Stdout, r.Stderr})
		if err == nil && len(b) <= maxReply {
			return b
		}
	}
}

func lastBytes(s string, n int) string {
	if len(s) <= n {
		return s
	}
	s = s[len(s)-n:]
	for len(s) > 0 && !utf8.RuneStart(s[0]) {
		s = s[1:]
	}
	return s
}

// randomID returns random hex digits for use in routing keys.
func randomID() string {
	var b [4]byte
	rand.Read(b[:])
	return hex.EncodeToString(b[:])
}
