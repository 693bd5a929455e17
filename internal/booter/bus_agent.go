package booter

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"muster.internal/api"
	"muster.internal/api/strictjson"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/proto/amqp"
	"muster.internal/internal/proto/setup"
)

// Routing key prefixes of the boot bus, the AMQP service through which new machines talk to their
// booter. A key consists of a prefix, a machine's UUID and an optional request ID, separated by dots.
const (
	startupKey   = "ur.startup."
	sysinfoKey   = "ur.sysinfo."
	replyKey     = "ur.execute-reply."
	progressKey  = "ur.progress."
	receivedKey  = "ur.received."
	executeKey   = "ur.execute."
	broadcastKey = "ur.broadcast.sysinfo."
)

const (
	surveyTimeout = 5 * time.Minute
	// identifyTimeout is how long a machine that has connected and declared its AMQP queue may take
	// to send its sysinfo, the JSON document that describes the machine.
	identifyTimeout = 90 * time.Second
	maxEarlyReplies = 4 // how many script replies a connection buffers until the machine has sent its sysinfo

	maxReceived = 16 << 10 // size limit in bytes of a ur.received message, which lists the requests that reached a machine
)

// An execRequest is the body of a ur.execute message, which asks a machine to run a
// script.
type execRequest struct {
	Type   string            `json:"type"`
	Script string            `json:"script"`
	Env    map[string]string `json:"env,omitempty"`
}

// A busReply is the body of a ur.execute-reply message, the result of a script.
// SmartOS's stock agent puts a number or an error name in exit_status, and omits stderr
// if a signal killed the script.
type busReply struct {
	id     string
	Status string
	Stdout string
	Stderr string
	lost   bool // the request never reached the machine, so there is no real reply
}

// parseReply decodes the reply to the script request with the given ID.
func parseReply(id string, body []byte) (busReply, error) {
	var r struct {
		ExitStatus json.RawMessage `json:"exit_status"`
		Stdout     string          `json:"stdout"`
		Stderr     string          `json:"stderr"`
	}
	if err := parseObject(body, &r, nil); err != nil {
		return busReply{}, err
	}
	status := strings.Trim(string(r.ExitStatus), `"`)
	if status == "" || len(status) > 64 {
		status = "unknown"
	}
	return busReply{id: id, Status: status, Stdout: r.Stdout, Stderr: r.Stderr}, nil
}

// parseObject decodes a message from a machine. A repeated field is an error if onRepeat is nil,
// and is otherwise passed to onRepeat.
func parseObject(body []byte, into any, onRepeat func(field string)) error {
	if b := bytes.TrimSpace(body); len(b) == 0 || b[0] != '{' {
		return errors.New("message is not a JSON object")
	}
	o := strictjson.Options{IgnoreUnknown: true, RepairText: true, OnRepeat: onRepeat}
	if err := o.Unmarshal(body, into); err != nil {
		return fmt.Errorf("message is not valid JSON: %v", err)
	}
	return nil
}

// parseSysinfo validates a sysinfo, the JSON document in which a machine describes itself, and checks
// that it contains the given UUID. It returns the public key that the machine uses during its
// current boot, or "" if the sysinfo has none.
func parseSysinfo(uuid string, body []byte) (publicKey string, err error) {
	if len(body) > maxSysinfo {
		return "", fmt.Errorf("sysinfo is too large: %d bytes", len(body))
	}
	var fields map[string]json.RawMessage
	ignore := func(string) {} // the control plane warns about a repeated field
	if err := parseObject(inventory.EscapeControls(body), &fields, ignore); err != nil {
		return "", err
	}
	var reported string
	if json.Unmarshal(fields["UUID"], &reported) != nil {
		return "", errors.New("sysinfo has no UUID")
	}
	got, err := api.ParseUUID(reported)
	if err != nil {
		return "", err
	}
	if got != uuid {
		return "", fmt.Errorf("sysinfo has a different UUID, %s", got)
	}
	var agent struct {
		PublicKey string `json:"public_key"`
	}
	_ = json.Unmarshal(fields["Muster"], &agent) // the control plane warns about a field of the wrong type
	if agent.PublicKey != "" {
		if _, err := setup.ParsePublicKey(agent.PublicKey); err != nil {
			return "", err
		}
	}
	return agent.PublicKey, nil
}

// handleEvent processes one AMQP session event. Only the goroutine that reads from c calls it.
func (c *busConn) handleEvent(ctx context.Context, e amqp.Event, work *sync.WaitGroup) {
	switch e := e.(type) {
	case amqp.Declared:
		if strings.HasPrefix(e.Queue, requestQueue) {
			// The machine has declared the queue on which it receives scripts. Close any older connection
			// with that queue, and start to announce the machine to the control plane.
			c.bus.claimQueueName(c)
			work.Go(func() { c.announceLoop(ctx) })
			// Handle a sysinfo message that the machine sent before it declared the queue.
			c.mu.Lock()
			early := c.early
			c.early = nil
			c.mu.Unlock()
			if early != nil {
				c.handleMessage(*early)
			}
		}
	case amqp.Listening:
		c.bus.notifyChanged()
	case amqp.Published:
		c.handleMessage(e.Message)
	case amqp.Closed:
		if e.Err != nil && !c.refused {
			c.bus.counts.add("bus_errors")
			c.bus.logRejection(c.source, c.uuid, c.mac, e.Err.Error())
		}
	}
}

// handleMessage validates a message that the machine published, and passes it to its handler.
func (c *busConn) handleMessage(m amqp.Message) {
	if c.name == "" {
		// The machine is unknown until it declares its queue. Keep its latest sysinfo until then.
		if len(m.Body) <= maxSysinfo && strings.HasPrefix(m.Key, sysinfoKey) {
			c.mu.Lock()
			c.early = &m
			c.mu.Unlock()
		}
		return
	}
	kind, id, err := c.classifyMessage(m)
	if err != nil {
		c.bus.counts.add("bus_refused_messages")
		c.bus.logRejection(c.source, c.uuid, c.mac, err.Error())
		return
	}
	switch kind {
	case sysinfoKey:
		c.handleSysinfo(m.Body)
	case replyKey:
		r, err := parseReply(id, m.Body)
		if err != nil {
			c.bus.counts.add("bus_refused_messages")
			c.bus.logRejection(c.source, c.uuid, c.mac, "invalid reply: "+err.Error())
			return
		}
		c.handleReply(r)
	case progressKey:
		c.handleProgress(id, m.Body)
	case receivedKey:
		c.handleReceived(m.Body)
	}
}

// classifyMessage validates a message and returns its kind (a routing key prefix) and
// request ID. The kind is "" for messages that the bus ignores.
func (c *busConn) classifyMessage(m amqp.Message) (kind, id string, err error) {
	rest := ""
	for _, k := range []string{startupKey, sysinfoKey, replyKey, progressKey, receivedKey} {
		if r, ok := strings.CutPrefix(m.Key, k); ok {
			kind, rest = k, r
			break
		}
	}
	if kind == "" {
		return "", "", nil
	}
	sender, id, _ := strings.Cut(rest, ".")
	uuid, err := api.ParseUUID(sender)
	if err != nil {
		return "", "", err
	}
	if uuid != c.uuid {
		return "", "", fmt.Errorf("message is from machine %s, but the connection holds the queue of %s", uuid, c.uuid)
	}
	// A sysinfo also arrives in the startup message, and as the reply to requestSysinfo.
	isSysinfoReply := kind == replyKey && id != "" && id == c.sysinfoRequestID()
	if isSysinfoReply || kind == startupKey {
		kind = sysinfoKey
	}
	if kind == sysinfoKey {
		key, err := parseSysinfo(c.uuid, m.Body)
		if err != nil {
			return "", "", err
		}
		if old := c.currentPublicKey(); old != "" && key != old {
			return "", "", errors.New("public key changed within one connection")
		}
	}
	return kind, id, nil
}

func (c *busConn) sysinfoRequestID() string {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.sysinfoRequest
}

// handleSysinfo stores a validated sysinfo, which identifies the machine. It then processes the
// replies that arrived before the machine was identified.
func (c *busConn) handleSysinfo(body []byte) {
	key, _ := parseSysinfo(c.uuid, body) // classifyMessage has already rejected an invalid sysinfo
	c.mu.Lock()
	first := c.sysinfo == nil
	c.publicKey, c.sysinfo = key, bytes.Clone(inventory.EscapeControls(body))
	replies := c.earlyReplies
	c.earlyReplies = nil
	c.mu.Unlock()
	trySignal(c.sysinfoArrived)
	if first {
		c.bus.notifyChanged()
	}
	for _, r := range replies {
		c.handleReply(r)
	}
}

// handleReply passes a reply to the caller of runScript or Expect that is waiting for it.
// Checking a reply for a caller of Expect may take the machine's public key, which is in the sysinfo
// message. So a reply that runScript is not waiting for is buffered until the sysinfo arrives.
func (c *busConn) handleReply(r busReply) {
	c.mu.Lock()
	wait := c.waiting[r.id]
	delete(c.waiting, r.id)
	identified := c.sysinfo != nil
	if wait == nil && !identified && len(c.earlyReplies) < maxEarlyReplies {
		c.earlyReplies = append(c.earlyReplies, r)
	}
	c.mu.Unlock()
	switch {
	case wait != nil:
		wait <- r
	case identified && !c.bus.deliverExpected(c, r):
		c.bus.counts.add("bus_unexpected_answers") // probably a duplicate
	}
}

// runScript runs a script on this connection's machine and waits for the reply.
func (c *busConn) runScript(ctx context.Context, script string, env map[string]string) (busReply, error) {
	id := newNonce()
	answer := make(chan busReply, 1)
	c.mu.Lock()
	c.waiting[id] = answer
	c.mu.Unlock()
	defer func() {
		c.mu.Lock()
		delete(c.waiting, id)
		c.mu.Unlock()
	}()
	if err := c.sendScript(id, script, env); err != nil {
		return busReply{}, err
	}
	select {
	case r := <-answer:
		return r, nil
	case <-ctx.Done():
		return busReply{}, ctx.Err()
	case <-c.closed:
		return busReply{}, errConnectionOver
	}
}

// An expectation records that a caller of Expect is waiting for the reply to a script. The reply may
// also arrive on a later connection of the same machine, provided the machine has not rebooted.
type expectation struct {
	uuid, mac, session, publicKey string
	answer                        chan busReply
	progress                      func(setup.Progress) // nil if progress is not wanted
}

// accepts reports whether connection c, with the given public key, may send the
// expected reply.
func (e *expectation) accepts(c *busConn, key string) bool {
	// A machine keeps its public key only until it reboots.
	sameBoot := e.session == c.session || e.publicKey != "" && e.publicKey == key
	return api.SameUUID(e.uuid, c.uuid) && e.mac == c.mac && sameBoot
}

// Follow registers f to receive the progress reports of the script request with the given ID. The ID
// must have been passed to Expect. f must not block.
func (b *Bus) Follow(id string, f func(setup.Progress)) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if e := b.expected[id]; e != nil {
		e.progress = f
	}
}

// handleProgress processes a script's progress report. It accepts reports only from the
// machine that runs the script.
func (c *busConn) handleProgress(id string, body []byte) {
	b := c.bus
	key := c.currentPublicKey()
	b.mu.Lock()
	e := b.expected[id]
	wanted := e != nil && e.progress != nil && e.accepts(c, key)
	b.mu.Unlock()
	if !wanted {
		b.counts.add("bus_refused_progress")
		return
	}
	p, err := setup.ParseProgress(body)
	if err != nil {
		b.counts.add("bus_refused_progress")
		return
	}
	e.progress(p)
}

// handleReceived processes the list of script requests that reached the machine.
// muster-host sends the list whenever it reconnects without having rebooted; SmartOS's stock agent
// never sends one. A request that was sent on an earlier connection since the machine booted, and
// that is not listed, can no longer arrive. Whoever waits for its reply is told that it was lost.
func (c *busConn) handleReceived(body []byte) {
	var got struct {
		Requests []string `json:"requests"`
	}
	if len(body) > maxReceived || parseObject(body, &got, nil) != nil || got.Requests == nil {
		c.bus.counts.add("bus_refused_messages")
		return
	}
	key, b := c.currentPublicKey(), c.bus
	b.mu.Lock()
	defer b.mu.Unlock()
	for id, e := range b.expected {
		if e.session == c.session || !e.accepts(c, key) || slices.Contains(got.Requests, id) {
			continue
		}
		select {
		case e.answer <- busReply{id: id, lost: true}:
		default: // already answered
		}
	}
}

// Expect returns a channel that receives the reply to the script request with the given ID. The reply
// is accepted from the connection with the given session ID, on which the request is sent, or from a
// later connection with the same machine UUID, MAC address and public key. Call forget when the
// reply is no longer needed.
func (b *Bus) Expect(id, uuid, mac, session, publicKey string) (answer <-chan busReply, forget func()) {
	e := &expectation{uuid: uuid, mac: mac, session: session, publicKey: publicKey, answer: make(chan busReply, 1)}
	b.mu.Lock()
	b.expected[id] = e
	b.mu.Unlock()
	return e.answer, func() {
		b.mu.Lock()
		delete(b.expected, id)
		b.mu.Unlock()
	}
}

// deliverExpected passes a reply to the caller of Expect, if connection c may send that reply. It
// returns false if nobody expects a reply with this request ID.
func (b *Bus) deliverExpected(c *busConn, r busReply) bool {
	key := c.currentPublicKey()
	b.mu.Lock()
	e := b.expected[r.id]
	b.mu.Unlock()
	if e == nil {
		return false
	}
	if !e.accepts(c, key) {
		b.counts.add("bus_refused_answers")
		b.logRejection(c.source, c.uuid, c.mac, "reply is for a request sent to another machine or another boot")
		return true
	}
	select {
	case e.answer <- r:
	default: // keep the first reply
	}
	return true
}

// Send sends a script and its environment to a machine, over the open connection with the given
// session ID. id is the ID of the request. Use Expect to receive the reply.
func (b *Bus) Send(session, id, script string, env map[string]string) error {
	c := b.findSession(session)
	if c == nil {
		return errConnectionOver
	}
	return c.sendScript(id, script, env)
}

// sendScript sends a script to this connection's machine as the request with the given ID.
func (c *busConn) sendScript(id, script string, env map[string]string) error {
	body, err := json.Marshal(execRequest{Type: "script", Script: script, Env: env})
	if err != nil {
		return err
	}
	return c.deliver(executeKey+c.routingID+"."+id, body)
}
