package booter

import (
	"errors"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/host/busclient"
)

func TestImpostorFromAWrongAddress(t *testing.T) {
	b := startBus(t, busOptions{}, newFakeControl())
	b.machine(t, b.options(uuidA, macA, ipA), keyA, emptyReply)
	session := b.control.await(t, "survey", nil).session
	_, err := busclient.Dial(t.Context(), b.options(uuidA, macA, ipB))
	if err == nil || !strings.Contains(err.Error(), "403") {
		t.Fatalf("impostor's error = %v, want 403", err)
	}
	c := b.control.await(t, "changed", nil).c
	if c.Session != "" || c.Lost != "" || c.MAC != macA || c.Source != ipB || !strings.Contains(c.Reason, ipA) {
		t.Errorf("reported change = %+v", c)
	}
	if got := b.sessions(); len(got) != 1 || got[0] != session {
		t.Errorf("sessions %v, want %s untouched", got, session)
	}
	if n := b.Counters()["bus_refused_names"]; n != 1 {
		t.Errorf("counted %d", n)
	}
}

func TestUnknownMACIsRefused(t *testing.T) {
	b := startBus(t, busOptions{}, newFakeControl())
	for _, mac := range []string{"52:54:00:ff:ff:ff", "nonsense", ""} {
		if _, err := busclient.Dial(t.Context(), b.options(uuidA, mac, ipA)); err == nil || !strings.Contains(err.Error(), "403") {
			t.Errorf("%q: %v", mac, err)
		}
	}
	for _, uuid := range []string{"00000000-0000-0000-0000-000000000000", "ffffffff-ffff-ffff-ffff-ffffffffffff", "x"} {
		if _, err := busclient.Dial(t.Context(), b.options(uuid, macA, ipA)); err == nil || !strings.Contains(err.Error(), "403") {
			t.Errorf("%q: %v", uuid, err)
		}
	}
}

func TestWrongPassword(t *testing.T) {
	b := startBus(t, busOptions{}, newFakeControl())
	for _, user := range []string{"muster", "other", ""} {
		o := b.options(uuidA, macA, ipA)
		o.User, o.Password = user, "S3cret"
		if _, err := busclient.Dial(t.Context(), o); err == nil || !strings.Contains(err.Error(), "403") {
			t.Errorf("%q: %v", user, err)
		}
	}
}

// TestTakeover checks that the newest connection from the reserved address takes the
// queue name, and that the previous one is closed. This replaces half-open connections.
// An impostor with the same address is indistinguishable, but gets a new session, which
// the control plane sees.
func TestTakeover(t *testing.T) {
	b := startBus(t, busOptions{}, newFakeControl())
	old, err := busclient.Dial(t.Context(), b.options(uuidA, macA, ipA))
	if err != nil {
		t.Fatal(err)
	}
	if err := old.Publish("ur.sysinfo."+uuidA+".1", sysinfo(uuidA, keyA)); err != nil {
		t.Fatal(err)
	}
	first := b.control.await(t, "announce", nil).session
	b.machine(t, b.options(uuidA, macA, ipA), keyB, emptyReply)
	second := b.control.await(t, "announce", func(s controlCall) bool { return s.session != first })
	if second.a.PublicKey != keyB {
		t.Errorf("the new connection announced %+v", second.a)
	}
	for err == nil { // skip a survey request that may have been sent earlier
		_, err = old.Next(t.Context())
	}
	if !errors.Is(err, busclient.ErrClosed) || !strings.Contains(err.Error(), "320") {
		t.Errorf("the old connection ended with %v", err)
	}
	if _, _, _, ok := b.Holder(first); ok {
		t.Error("the old session is still alive")
	}
	if err := b.Send(first, "1", "#!/bin/sh\n", nil); err == nil {
		t.Error("Send to the old session succeeded")
	}
	if b.control.count("changed") != 0 {
		t.Errorf("a takeover must be reported only by its announcement: %s", b.control.all())
	}
}

// TestTwoMachinesOneUUID checks that machines with the same UUID are distinguished by
// MAC, and that a script reaches only the named session.
func TestTwoMachinesOneUUID(t *testing.T) {
	b := startBus(t, busOptions{}, newFakeControl())
	ma := b.machine(t, b.options(uuidA, macA, ipA), keyA, emptyReply)
	mb := b.machine(t, b.options(uuidA, macB, ipB), keyB, emptyReply)
	b.waitFor(t, "two sessions", func() bool { return len(b.sessions()) == 2 })
	sa := b.control.await(t, "survey", func(s controlCall) bool { u, m, _, _ := b.Holder(s.session); return u == uuidA && m == macA }).session
	sb := b.control.await(t, "survey", func(s controlCall) bool { return s.session != sa }).session
	<-ma.ran
	<-mb.ran
	answer, forget := b.Expect("id1", uuidA, macB, sb, keyB)
	defer forget()
	if err := b.Send(sb, "id1", "#!/bin/sh\necho hi\n", map[string]string{"A": "b"}); err != nil {
		t.Fatal(err)
	}
	if m := <-mb.ran; m.ID != "id1" || m.Script != "#!/bin/sh\necho hi\n" || m.Env["A"] != "b" {
		t.Errorf("ran %+v", m)
	}
	if r := <-answer; r.Status != "0" {
		t.Errorf("answer %+v", r)
	}
	select {
	case m := <-ma.ran:
		t.Errorf("the other machine ran %+v", m)
	default:
	}
}

// TestIdentityChecks checks that invalid messages never reach the control plane.
func TestIdentityChecks(t *testing.T) {
	b := startBus(t, busOptions{AskAfter: time.Hour}, newFakeControl())
	b.control.survey = false
	conn, err := busclient.Dial(t.Context(), b.options(uuidA, macA, ipA))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	bad := [][2]string{
		{"ur.sysinfo." + uuidA + ".1", `[]`}, {"ur.sysinfo." + uuidA + ".1", `null`}, {"ur.sysinfo." + uuidA + ".1", ``}, {"ur.sysinfo." + uuidA + ".1", `{`},
		{"ur.sysinfo." + uuidA + ".1", `"` + uuidA + `"`}, {"ur.sysinfo." + uuidA + ".1", `{}`}, {"ur.sysinfo." + uuidA + ".1", `{"UUID":7}`},
		{"ur.sysinfo." + uuidA + ".1", `{"uuid":"` + uuidA + `"}`}, // JSON keys are case-sensitive
		{"ur.sysinfo." + uuidA + ".1", string(sysinfo(uuidB, keyA))},
		{"ur.sysinfo." + uuidB + ".1", string(sysinfo(uuidB, keyA))}, // self-consistent, but for another machine's queue
		{"ur.sysinfo." + uuidA + ".1", string(sysinfo("00000000-0000-0000-0000-000000000000", keyA))},
		{"ur.sysinfo.x.1", string(sysinfo(uuidA, keyA))}, {"ur.startup." + uuidB, string(sysinfo(uuidA, keyA))},
		{"ur.sysinfo." + uuidA + ".1", string(sysinfo(uuidA, "AAAA"))}, {"ur.sysinfo." + uuidA + ".1", string(sysinfo(uuidA, strings.Repeat("A", 43)+"="))},
		{"ur.sysinfo." + uuidA + ".1", `{"UUID":"` + uuidA + `","x":"` + strings.Repeat("x", maxSysinfo) + `"}`},
		{"ur.execute-reply." + uuidB + ".1", `{}`}, {"ur.execute-reply." + uuidA + ".1", `[]`},
	}
	for _, m := range bad {
		if err := conn.Publish(m[0], []byte(m[1])); err != nil {
			t.Fatal(err)
		}
	}
	// Ignored, not rejected: the bus never routes between machines.
	conn.Publish("ur.execute."+uuidB+".1", []byte(`{"type":"script","script":"#!/bin/sh\n"}`))
	if err := conn.Sync(t.Context()); err != nil {
		t.Fatal(err)
	}
	if err := conn.Publish("ur.sysinfo."+uuidA+".1", sysinfo(strings.ToUpper(uuidA), keyA)); err != nil {
		t.Fatal(err)
	}
	b.control.await(t, "announce", nil)
	if n := b.Counters()["bus_refused_messages"]; n != int64(len(bad)) {
		t.Errorf("%d of %d refused", n, len(bad))
	}
	if b.control.count("announce") != 1 {
		t.Errorf("announced: %s", b.control.all())
	}
	// A different key on the same connection is rejected.
	conn.Publish("ur.sysinfo."+uuidA+".2", sysinfo(uuidA, keyB))
	if err := conn.Sync(t.Context()); err != nil {
		t.Fatal(err)
	}
	if n := b.Counters()["bus_refused_messages"]; n != int64(len(bad)+1) {
		t.Errorf("%d refused, with the second key", n)
	}
}

// TestReservationMoves checks that a connection is closed when its address is no longer
// reserved for its MAC.
func TestReservationMoves(t *testing.T) {
	b := startBus(t, busOptions{}, newFakeControl())
	conn, err := busclient.Dial(t.Context(), b.options(uuidA, macA, ipA))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	if _, err := conn.Next(t.Context()); err != nil { // the sysinfo request
		t.Fatal(err)
	}
	r := reserved(macA, ipB)
	r.Seq = 2
	b.dir.Apply(1, api.BooterFeed{Seq: 2, Records: []api.BootRecord{r}})
	if _, err := conn.Next(t.Context()); !errors.Is(err, busclient.ErrClosed) || !strings.Contains(err.Error(), ipB) {
		t.Errorf("Next error = %v, want a close with the new address", err)
	}
}
