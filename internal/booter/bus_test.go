package booter

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"runtime"
	"strings"
	"testing"
	"time"

	amqp091 "github.com/rabbitmq/amqp091-go"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/host/busclient"
	"muster.internal/internal/testbed"
)

func emptyReply(busclient.Message) busclient.Reply { return busclient.Reply{} }

func TestAnnounceAndSurvey(t *testing.T) {
	b := startBus(t, busOptions{}, newFakeControl())
	b.machine(t, b.options(uuidA, macA, ipA), keyA, emptyReply)
	a := b.control.await(t, "announce", nil).a
	if a.ServerUUID != uuidA || a.MAC != macA || a.Source != ipA || a.PublicKey != keyA || a.Booter != "booter-1" || len(a.Session) != 32 {
		t.Errorf("announced %+v", a)
	}
	s := b.control.await(t, "survey", nil)
	if s.session != a.Session || len(s.s.Disks) != 1 || s.s.Disks[0].Serial != "S1" {
		t.Errorf("surveyed %+v", s.s)
	}
	uuid, mac, key, ok := b.Holder(a.Session)
	if !ok || uuid != uuidA || mac != macA || key != keyA {
		t.Errorf("held by %s %s %s %v", uuid, mac, key, ok)
	}
	if _, _, _, ok := b.Holder("00000000000000000000000000000000"); ok {
		t.Error("Holder found a nonexistent session")
	}
}

func TestFailedSurveyIsReported(t *testing.T) {
	for want, reply := range map[string]busclient.Reply{
		"the image has no muster-host (exit status 127): sh: not found": {ExitStatus: 127, Stderr: "sh: not found\n"},
		"survey exited with status 1: [31mI/O error":                    {ExitStatus: 1, Stderr: "\x1b[31mI/O error"},
		"survey output is not a list of disks":                          {Stdout: "?"},
		"the control plane rejected its result":                         {Stdout: "[]"},
	} {
		control := newFakeControl()
		control.refuse["survey"] = api.Invalid("disks", "too many")
		b := startBus(t, busOptions{}, control)
		b.surveyReply = &reply
		b.machine(t, b.options(uuidA, macA, ipA), keyA, emptyReply)
		if got := control.await(t, "survey error", nil).s.Error; !strings.HasPrefix(got, want) {
			t.Errorf("reported %q, want %q", got, want)
		}
	}
}

// TestAnswerAfterReconnect checks that a reply is accepted on a later connection only
// from the same machine with the same key.
func TestAnswerAfterReconnect(t *testing.T) {
	for _, c := range []struct {
		name, uuid, mac, ip, key string
		ok                       bool
	}{
		{"same boot", uuidA, macA, ipA, keyA, true},
		{"another boot", uuidA, macA, ipA, keyB, false},
		{"no key", uuidA, macA, ipA, "", false},
		{"another NIC", uuidA, macB, ipB, keyA, false},
		{"another machine", uuidB, macB, ipB, keyA, false},
	} {
		t.Run(c.name, func(t *testing.T) {
			b := startBus(t, busOptions{}, newFakeControl())
			b.control.survey = false
			answer, forget := b.Expect("id1", uuidA, macA, "a session that is gone", keyA)
			defer forget()
			conn, err := busclient.Dial(t.Context(), b.options(c.uuid, c.mac, c.ip))
			if err != nil {
				t.Fatal(err)
			}
			defer conn.Close()
			// Send the reply first: it must be buffered until the sender is identified.
			if err := conn.Publish("ur.execute-reply."+c.uuid+".id1", []byte(`{"exit_status":3,"stdout":"out","stderr":"err"}`)); err != nil {
				t.Fatal(err)
			}
			if err := conn.Publish("ur.sysinfo."+c.uuid+".1", sysinfo(c.uuid, c.key)); err != nil {
				t.Fatal(err)
			}
			if err := conn.Sync(t.Context()); err != nil {
				t.Fatal(err)
			}
			if !c.ok {
				b.control.await(t, "announce", nil) // wait until the reply has been processed
				if n := b.Counters()["bus_refused_answers"]; n != 1 {
					t.Errorf("%d refused", n)
				}
				select {
				case r := <-answer:
					t.Errorf("accepted %+v", r)
				default:
				}
				return
			}
			if r := <-answer; r != (busReply{id: "id1", Status: "3", Stdout: "out", Stderr: "err"}) {
				t.Errorf("accepted %+v", r)
			}
		})
	}
}

func TestLargeReplies(t *testing.T) {
	b := startBus(t, busOptions{}, newFakeControl())
	b.control.survey = false
	out := strings.Repeat("x", 8<<20) + "end\n"
	b.machine(t, b.options(uuidA, macA, ipA), keyA, func(busclient.Message) busclient.Reply {
		return busclient.Reply{Stdout: out, Stderr: strings.Repeat("\x01", 4<<20)}
	})
	session := b.control.await(t, "announce", nil).session
	b.waitFor(t, "a session", func() bool { return len(b.sessions()) == 1 })
	answer, forget := b.Expect("id1", uuidA, macA, session, keyA)
	defer forget()
	if err := b.Send(session, "id1", "#!/bin/sh\n", nil); err != nil {
		t.Fatal(err)
	}
	if r := <-answer; !strings.HasSuffix(r.Stdout, "xend\n") || len(r.Stdout) < 100<<10 {
		t.Errorf("%d bytes of output", len(r.Stdout))
	}
	// A stock agent's largest reply is accepted; one over the bus's limit closes the
	// channel.
	conn, err := busclient.Dial(t.Context(), b.options(uuidB, macB, ipB))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	reply := func(n int) error {
		return conn.Publish("ur.execute-reply."+uuidB+".1", []byte(`{"exit_status":"ERR_CHILD_PROCESS_STDIO_MAXBUFFER","stdout":"`+strings.Repeat("y", n)+`"}`))
	}
	if err := errors.Join(reply(5<<20), conn.Sync(t.Context())); err != nil {
		t.Errorf("5 MiB: %v", err)
	}
	reply(7 << 20)
	if err := conn.Sync(t.Context()); err == nil || !strings.Contains(err.Error(), "311") {
		t.Errorf("7 MiB: %v", err)
	}
}

// TestBufferedRepliesCountTowardLimit checks that replies buffered for an unidentified
// machine count toward MaxBuffered.
func TestBufferedRepliesCountTowardLimit(t *testing.T) {
	b := startBus(t, busOptions{MaxBuffered: 4 << 20}, newFakeControl())
	conn, err := busclient.Dial(t.Context(), b.options(uuidA, macA, ipA))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	answer := []byte(`{"exit_status":0,"stdout":"` + strings.Repeat("y", 3<<20) + `"}`)
	err = errors.Join(conn.Publish("ur.execute-reply."+uuidA+".1", answer), conn.Sync(t.Context()))
	if err != nil {
		t.Errorf("the first: %v", err)
	}
	conn.Publish("ur.execute-reply."+uuidA+".2", answer)
	if err := conn.Sync(t.Context()); err == nil {
		t.Error("6 MiB were buffered with a limit of 4")
	}
	b.waitFor(t, "the buffers are released", func() bool { b.mu.Lock(); defer b.mu.Unlock(); return b.buffered == 0 })
}

// TestRejectionsDoNotDisplaceSessionEnds checks that a flood of rejected clients with
// forged UUIDs does not drop the report of an ended session.
func TestRejectionsDoNotDisplaceSessionEnds(t *testing.T) {
	s := newSessionChanges()
	for i := range 2 * maxPending {
		s.add(change{uuid: fmt.Sprint("made up ", i)})
	}
	s.markAnnounced(uuidA+"."+macA, "s1")
	s.add(change{uuid: uuidA, name: uuidA + "." + macA})
	if got := s.takePending(uuidA); len(got) != 1 || got[0].Lost != "s1" {
		t.Errorf("reported change = %+v", got)
	}
	if n := len(s.pendingMachines()); n != maxPending {
		t.Errorf("%d machines are pending", n)
	}
}

// TestManyMachines checks that 200 concurrent machines are all announced and that no
// goroutines leak.
func TestManyMachines(t *testing.T) {
	const n = 200
	before := runtime.NumGoroutine()
	d := newDirectory()
	var records []api.BootRecord
	for i := range n {
		records = append(records, reserved(fmt.Sprintf("52:54:00:bb:00:%02x", i), fmt.Sprintf("127.0.6.%d", i+1)))
	}
	d.Apply(0, api.BooterFeed{Seq: 1, Records: records})
	b := startBus(t, busOptions{Machines: d}, newFakeControl())
	b.control.survey = false
	var ms []*machine
	for i, r := range records {
		ms = append(ms, b.machine(t, b.options(fmt.Sprintf("564d9f2e-6d6c-4b4a-9a53-0000000000%02x", i), r.MAC, r.Address), keyA, emptyReply))
	}
	b.waitFor(t, "all sessions", func() bool { return len(b.sessions()) == n })
	for i := range n {
		b.control.await(t, "announce", func(s controlCall) bool { return s.a.MAC == records[i].MAC })
	}
	for _, m := range ms[:n/2] {
		m.stop()
	}
	b.waitFor(t, "half of them gone", func() bool { return len(b.sessions()) == n/2 })
	b.stop()
	for _, m := range ms[n/2:] {
		m.stop()
	}
	// Goroutines that signaled completion may still be exiting.
	if testbed.Poll(func() bool { return runtime.NumGoroutine() <= before+2 }) {
		return
	}
	buf := make([]byte, 1<<16)
	t.Errorf("%d goroutines before, %d after:\n%s", before, runtime.NumGoroutine(), buf[:runtime.Stack(buf, true)])
}

func TestLostSessionIsReported(t *testing.T) {
	b := startBus(t, busOptions{}, newFakeControl())
	m := b.machine(t, b.options(uuidA, macA, ipA), keyA, emptyReply)
	session := b.control.await(t, "survey", nil).session
	m.stop()
	if c := b.control.await(t, "changed", nil).c; c.Lost != session || c.Session != "" || c.MAC != macA {
		t.Errorf("reported change = %+v", c)
	}
}

func TestConnectionLimits(t *testing.T) {
	b := startBus(t, busOptions{MaxConnections: 5, MaxPerSource: 3}, newFakeControl())
	open := func(source string) (net.Conn, bool) {
		c, err := (&net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(source)}}).Dial("tcp", b.addr)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { c.Close() })
		c.Write([]byte("AMQP\x00\x00\x09\x01"))
		_, err = c.Read(make([]byte, 1))
		return c, err == nil
	}
	var got []bool
	for _, source := range []string{ipA, ipA, ipA, ipA, ipB, ipB, "127.0.5.9"} {
		_, ok := open(source)
		got = append(got, ok)
	}
	if want := []bool{true, true, true, false, true, true, false}; fmt.Sprint(got) != fmt.Sprint(want) {
		t.Errorf("accepted = %v, want %v", got, want)
	}
}

// TestOracleAgent uses RabbitMQ's client library as a stock agent, with PLAIN
// authentication.
func TestOracleAgent(t *testing.T) {
	b := startBus(t, busOptions{}, newFakeControl())
	dialer := &net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(ipA)}}
	conn, err := amqp091.DialConfig("amqp://muster:s3cret@"+b.addr+"/", amqp091.Config{Dial: dialer.Dial, Heartbeat: 30 * time.Second})
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	ch, err := conn.Channel()
	check(err)
	name := "ur.request." + strings.ToUpper(uuidA) + "." + macA // routing keys must use the machine's own formatting
	_, err = ch.QueueDeclare(name, false, true, true, false, nil)
	check(err)
	check(ch.QueueBind(name, "ur.execute."+strings.ToUpper(uuidA)+"-"+macA+".*", "amq.topic", false, nil))
	check(ch.QueueBind(name, "ur.broadcast.*.*", "amq.topic", false, nil))
	check(ch.Qos(1, 0, false))
	in, err := ch.Consume(name, "", false, true, false, false, nil)
	check(err)
	// The client sends no sysinfo, as after a reconnect, so the bus requests it.
	d := <-in
	id, is := strings.CutPrefix(d.RoutingKey, "ur.broadcast.sysinfo.")
	if !is || d.ContentType != "application/json" {
		t.Fatalf("sysinfo request = %+v", d)
	}
	check(d.Ack(false))
	check(ch.Publish("amq.topic", "ur.execute-reply."+uuidA+"."+id, false, false, amqp091.Publishing{ContentType: "application/json", Body: []byte(`{"UUID":"` + uuidA + `"}`)}))
	a := b.control.await(t, "announce", nil).a
	if a.ServerUUID != uuidA || a.PublicKey != "" {
		t.Errorf("announced %+v", a)
	}
	d = <-in
	var m struct{ Type, Script string }
	check(json.Unmarshal(d.Body, &m))
	if m.Type != "script" || !strings.HasPrefix(d.RoutingKey, "ur.execute."+strings.ToUpper(uuidA)+"-"+macA+".") {
		t.Errorf("survey %s %+v", d.RoutingKey, m)
	}
	id = d.RoutingKey[strings.LastIndex(d.RoutingKey, ".")+1:]
	check(d.Ack(false))
	check(ch.Publish("amq.topic", "ur.execute-reply."+uuidA+"."+id, false, false, amqp091.Publishing{Body: []byte(`{"exit_status":0,"stdout":"[]\n"}`)}))
	if s := b.control.await(t, "survey", nil).s; s.Session != a.Session || len(s.Disks) != 0 {
		t.Errorf("surveyed %+v", s)
	}
}

func TestParseReply(t *testing.T) {
	for in, want := range map[string]busReply{
		`{"exit_status":0,"stdout":"o","stderr":"e"}`: {id: "i", Status: "0", Stdout: "o", Stderr: "e"},
		`{"exit_status":1,"stdout":"killed"}`:         {id: "i", Status: "1", Stdout: "killed", Stderr: ""},
		`{"exit_status":"ENOENT","stderr":"e"}`:       {id: "i", Status: "ENOENT", Stdout: "", Stderr: "e"},
		`{"stdout":"o"}`:                              {id: "i", Status: "unknown", Stdout: "o", Stderr: ""},
		`{"exit_status":113,"stdout":"o"}`:            {id: "i", Status: "113", Stdout: "o", Stderr: ""},
	} {
		if got, err := parseReply("i", []byte(in)); err != nil || got != want {
			t.Errorf("%s: %+v, %v", in, got, err)
		}
	}
	for _, in := range []string{``, `[]`, `{"stdout":1}`, `{`, `"x"`} {
		if _, err := parseReply("i", []byte(in)); err == nil {
			t.Errorf("%q is accepted", in)
		}
	}
}

func FuzzBusMessages(f *testing.F) {
	f.Add("ur.sysinfo."+uuidA+".1", []byte(sysinfo(uuidA, keyA)))
	f.Add("ur.execute-reply."+uuidA+".1", []byte(`{"exit_status":"x","stdout":"[]"}`))
	f.Add("ur.startup."+uuidA, []byte(`{"UUID":"`+uuidA+`","Muster":null}`))
	f.Add("ur.startup."+uuidA, []byte(`{"UUID":"`+uuidA+`","x":1e999}`))
	f.Add("ur.startup."+uuidA, []byte(`{"UUID":"`+uuidA+"\",\"x\":\"\x01\"}"))
	f.Fuzz(func(t *testing.T, key string, body []byte) {
		_, err := parseSysinfo(uuidA, body)
		if err == nil {
			var m map[string]json.RawMessage
			var uuid string
			body = inventory.EscapeControls(body) // firmware strings may contain raw control characters
			if json.Unmarshal(body, &m) != nil || json.Unmarshal(m["UUID"], &uuid) != nil || !strings.EqualFold(strings.TrimSpace(uuid), uuidA) {
				t.Fatalf("accepted %s", body)
			}
		}
		if r, err := parseReply("i", body); err == nil {
			parseSurvey(r)
		}
	})
}

func TestBackoffIsBounded(t *testing.T) {
	for n := range 50 {
		if d := retryDelay(n); d <= 0 || d > 33*time.Second {
			t.Errorf("attempt %d waits %v", n, d)
		}
	}
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if err := retry(ctx, func() error { return errors.New("away") }, func(error) {}); err == nil {
		t.Error("retry succeeded after its context was canceled")
	}
	n := 0
	err := retry(t.Context(), func() error { n++; return api.Problemf(api.CodeConflict, "no") }, func(error) {})
	if n != 1 || !api.IsCode(err, api.CodeConflict) {
		t.Errorf("%d attempts, %v", n, err)
	}
}
