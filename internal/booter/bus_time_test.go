package booter

import (
	"context"
	"errors"
	"io"
	"net"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"muster.internal/api"
	"muster.internal/internal/host/busclient"
	"muster.internal/internal/proto/amqp"
	"muster.internal/internal/testbed"
)

// withVirtualTime runs a test against a bus in a synctest bubble.
func withVirtualTime(t *testing.T, test func(t *testing.T, b *testBus, l *pipeListener)) {
	testbed.Synctest(t, func(t *testing.T) {
		l := newPipeListener()
		b := serveBus(t, l, busOptions{}, newFakeControl())
		defer b.stop()
		test(t, b, l)
	})
}

func (b *testBus) piped(l *pipeListener, uuid, mac, source string) busclient.Options {
	o := b.options(uuid, mac, source)
	o.Connect = l.from(source)
	return o
}

// rawAgent writes the startup bytes of a stock agent and then sends nothing more, like
// a machine that lost power.
func rawAgent(t *testing.T, l *pipeListener, heartbeat uint16) net.Conn {
	t.Helper()
	c, err := l.from(ipA)(t.Context(), "")
	if err != nil {
		t.Fatal(err)
	}
	q := "ur.request." + uuidA + "." + macA
	b := []byte(amqp.Header)
	for _, m := range []amqp.Method{
		&amqp.ConnectionStartOK{Mechanism: "AMQPLAIN", Response: amqp.Login("AMQPLAIN", "muster", "s3cret"), Locale: "en_US"},
		&amqp.ConnectionTuneOK{FrameMax: amqp.FrameMax, Heartbeat: heartbeat}, &amqp.ConnectionOpen{VirtualHost: "/"},
	} {
		b = amqp.AppendMethod(b, 0, m)
	}
	for _, m := range []amqp.Method{
		&amqp.ChannelOpen{}, &amqp.QueueDeclare{Queue: q},
		&amqp.QueueBind{Queue: q, Exchange: "amq.topic", Key: "ur.execute." + uuidA + "-" + macA + ".*"},
		&amqp.QueueBind{Queue: q, Exchange: "amq.topic", Key: "ur.broadcast.*.*"}, &amqp.BasicConsume{Queue: q},
		&amqp.BasicPublish{Exchange: "amq.topic", Key: "ur.startup." + uuidA},
	} {
		b = amqp.AppendMethod(b, 1, m)
	}
	b = amqp.AppendContent(b, 1, amqp.JSON, sysinfo(uuidA, keyA), amqp.FrameMax)
	go c.Write(b)
	return c
}

// TestSilentMachine checks that a connection is closed after two silent heartbeat
// intervals, and that the bus sends a heartbeat at least every 15 seconds until then.
func TestSilentMachine(t *testing.T) {
	withVirtualTime(t, func(t *testing.T, b *testBus, l *pipeListener) {
		b.control.survey = false
		c := rawAgent(t, l, 30)
		start := time.Now()
		last, longest := start, time.Duration(0)
		buf := make([]byte, 4096)
		for {
			_, err := c.Read(buf)
			if err != nil {
				break
			}
			longest, last = max(longest, time.Since(last)), time.Now()
		}
		if d := time.Since(start); d < 59*time.Second || d > 62*time.Second {
			t.Errorf("closed after %v", d)
		}
		if longest > 15*time.Second {
			t.Errorf("%v without a heartbeat", longest)
		}
		synctest.Wait()
		if b.control.count("changed") != 1 || b.Counters()["bus_silent"] != 1 {
			t.Errorf("control plane calls: %s", b.control.all())
		}
	})
}

// TestHalfOpen checks that a reconnecting machine immediately regains its queue name
// from a half-open connection.
func TestHalfOpen(t *testing.T) {
	withVirtualTime(t, func(t *testing.T, b *testBus, l *pipeListener) {
		b.control.survey = false
		dead := rawAgent(t, l, 30)
		go io.CopyN(io.Discard, dead, 600) // read the handshake responses, then stop reading
		synctest.Wait()
		start := time.Now()
		m := b.machine(t, b.piped(l, uuidA, macA, ipA), keyA, emptyReply)
		synctest.Wait()
		if b.control.count("announce") != 2 || time.Since(start) != 0 {
			t.Errorf("after %v: %s", time.Since(start), b.control.all())
		}
		time.Sleep(2 * writeTimeout) // virtual time; long enough for the dead connection to time out
		synctest.Wait()
		b.mu.Lock()
		n := len(b.conns)
		b.mu.Unlock()
		if n != 1 || len(b.sessions()) != 1 {
			t.Errorf("%d connections, sessions %v", n, b.sessions())
		}
		m.stop()
		dead.Close()
	})
}

// TestSlowReader checks that a client that does not read blocks no other client and is
// disconnected.
func TestSlowReader(t *testing.T) {
	withVirtualTime(t, func(t *testing.T, b *testBus, l *pipeListener) {
		c, err := l.from(ipA)(t.Context(), "")
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
		if _, err := c.Write([]byte(amqp.Header)); err != nil {
			t.Fatal(err)
		}
		m := b.machine(t, b.piped(l, uuidB, macB, ipB), keyB, emptyReply)
		synctest.Wait()
		if b.control.count("announce") != 1 {
			t.Error("the slow reader blocked another machine")
		}
		time.Sleep(writeTimeout + time.Second)
		synctest.Wait()
		b.mu.Lock()
		n := len(b.conns)
		b.mu.Unlock()
		if n != 1 || b.Counters()["bus_slow_readers"] != 1 {
			t.Errorf("%d connections, counters %v", n, b.Counters())
		}
		m.stop()
	})
}

// TestLoginTimeout checks that a silent or slow connection is closed.
func TestLoginTimeout(t *testing.T) {
	for _, slow := range []bool{false, true} {
		withVirtualTime(t, func(t *testing.T, b *testBus, l *pipeListener) {
			c, err := l.from(ipA)(t.Context(), "")
			if err != nil {
				t.Fatal(err)
			}
			defer c.Close()
			start := time.Now()
			if slow {
				go func() {
					for _, ch := range amqp.Header[:7] {
						c.Write([]byte{byte(ch)})
						time.Sleep(20 * time.Second)
					}
				}()
			}
			io.Copy(io.Discard, c)
			if d := time.Since(start); d != time.Minute {
				t.Errorf("slow=%v: closed after %v", slow, d)
			}
			time.Sleep(5 * time.Minute)
		})
	}
}

// TestNameWithoutIdentity checks that a client that declares a queue but never sends
// sysinfo is disconnected and reported.
func TestNameWithoutIdentity(t *testing.T) {
	withVirtualTime(t, func(t *testing.T, b *testBus, l *pipeListener) {
		conn, err := busclient.Dial(t.Context(), b.piped(l, uuidA, macA, ipA))
		if err != nil {
			t.Fatal(err)
		}
		asked, start := 0, time.Now()
		for {
			d, err := conn.Next(t.Context())
			if err != nil {
				if !errors.Is(err, busclient.ErrClosed) {
					t.Error(err)
				}
				break
			}
			if strings.HasPrefix(d.Key, broadcastKey) {
				asked++
			}
		}
		if d := time.Since(start); d < identifyTimeout || d > identifyTimeout+15*time.Second || asked < 5 {
			t.Errorf("asked %d times, closed after %v", asked, d)
		}
		time.Sleep(5 * time.Second)
		synctest.Wait()
		if b.control.count("announce") != 0 || b.control.count("changed") != 1 {
			t.Errorf("control plane calls: %s", b.control.all())
		}
	})
}

// TestBusDuringControlPlaneOutage checks that an announcement and an impostor's
// rejection are retried during an outage, and that repeated events are coalesced.
func TestBusDuringControlPlaneOutage(t *testing.T) {
	withVirtualTime(t, func(t *testing.T, b *testBus, l *pipeListener) {
		b.control.setDown(true)
		m := b.machine(t, b.piped(l, uuidA, macA, ipA), keyA, emptyReply)
		busclient.Dial(t.Context(), b.piped(l, uuidA, macA, ipB))
		time.Sleep(10 * time.Minute)
		b.control.setDown(false)
		time.Sleep(time.Minute)
		synctest.Wait()
		if a, s, c := b.control.count("announce"), b.control.count("survey"), b.control.count("changed"); a < 1 || s != 1 || c != 1 {
			t.Errorf("control plane calls: %s", b.control.all())
		}
		// Without an outage, the machine is announced once a minute.
		before := b.control.count("announce")
		time.Sleep(10 * time.Minute)
		synctest.Wait()
		if n := b.control.count("announce") - before; n < 9 || n > 11 {
			t.Errorf("%d announcements in ten minutes", n)
		}
		m.stop()
	})
}

// TestRefusedAnnouncement checks that a permanently rejected announcement is not
// retried until the machine sends its sysinfo again.
func TestRefusedAnnouncement(t *testing.T) {
	withVirtualTime(t, func(t *testing.T, b *testBus, l *pipeListener) {
		b.control.refuse["announce"] = api.Problemf(api.CodeConflict, "another machine has that UUID")
		m := b.machine(t, b.piped(l, uuidA, macA, ipA), keyA, emptyReply)
		time.Sleep(50 * time.Second)
		synctest.Wait()
		if n := b.control.count("announce"); n < 1 || n > 3 {
			t.Errorf("%d announcements within a minute of being refused", n)
		}
		if b.control.count("survey") != 0 {
			t.Error("a machine without registration is surveyed")
		}
		m.stop()
	})
}

// TestAnnounceWaitsForEnrollmentWindow checks that a machine that may not enroll yet
// stays connected, and is announced once an enrollment window opens.
func TestAnnounceWaitsForEnrollmentWindow(t *testing.T) {
	withVirtualTime(t, func(t *testing.T, b *testBus, l *pipeListener) {
		b.control.mu.Lock()
		b.control.survey = false
		b.control.refuse["announce"] = api.Problemf(api.CodeForbidden, "no enrollment window has a free slot")
		b.control.mu.Unlock()
		m := b.machine(t, b.piped(l, uuidA, macA, ipA), keyA, emptyReply)
		time.Sleep(5 * time.Minute)
		synctest.Wait()
		refused := b.control.count("announce")
		if refused < 4 || refused > 8 {
			t.Errorf("%d announcements in five minutes", refused)
		}
		session := b.control.await(t, "announce", nil).session
		b.control.mu.Lock()
		delete(b.control.refuse, "announce")
		b.control.mu.Unlock()
		time.Sleep(2 * time.Minute)
		synctest.Wait()
		b.control.mu.Lock()
		for _, s := range b.control.calls {
			if s.kind == "announce" && s.session != session {
				t.Errorf("the machine had to reconnect: %s", s.session)
			}
		}
		b.control.mu.Unlock()
		if n := b.control.count("announce"); n <= refused {
			t.Errorf("%d announcements, none since the window opened", n)
		}
		m.stop()
	})
}

// TestLostSessionIsReportedBeforeSuccessor checks the order of the two reports across a
// control plane outage.
func TestLostSessionIsReportedBeforeSuccessor(t *testing.T) {
	withVirtualTime(t, func(t *testing.T, b *testBus, l *pipeListener) {
		b.control.survey = false
		m := b.machine(t, b.piped(l, uuidA, macA, ipA), keyA, emptyReply)
		synctest.Wait()
		first := b.control.await(t, "announce", nil).session
		b.control.setDown(true)
		m.stop()
		time.Sleep(time.Minute)
		m = b.machine(t, b.piped(l, uuidA, macA, ipA), keyB, emptyReply)
		time.Sleep(time.Minute)
		b.control.setDown(false)
		time.Sleep(2 * time.Minute)
		synctest.Wait()
		b.control.mu.Lock()
		var order []string
		for _, s := range b.control.calls {
			switch {
			case s.kind == "changed" && s.c.Lost == first:
				order = append(order, "lost")
			case s.kind == "announce" && s.session != first:
				order = append(order, "successor")
			}
		}
		b.control.mu.Unlock()
		if len(order) < 2 || order[0] != "lost" || order[1] != "successor" {
			t.Errorf("order %v in %s", order, b.control.all())
		}
		m.stop()
	})
}

// TestBusShutdown checks that a stopping bus closes connections cleanly and reports no
// lost sessions, because the machines will reconnect to the next process.
func TestBusShutdown(t *testing.T) {
	withVirtualTime(t, func(t *testing.T, b *testBus, l *pipeListener) {
		b.control.survey = false
		conn, err := busclient.Dial(context.Background(), b.piped(l, uuidA, macA, ipA))
		if err != nil {
			t.Fatal(err)
		}
		conn.Publish("ur.sysinfo."+uuidA+".1", sysinfo(uuidA, keyA))
		synctest.Wait()
		b.stop()
		for err == nil {
			_, err = conn.Next(context.Background())
		}
		if !errors.Is(err, busclient.ErrClosed) || b.control.count("announce") != 1 || b.control.count("changed") != 0 {
			t.Errorf("%v, control plane calls: %s", err, b.control.all())
		}
	})
}
