package scenario

import (
	"encoding/base64"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/proto/enrolltoken"
	"muster.internal/internal/sim"
)

// play executes one step. Rejected operator requests are recorded in the transcript.
func (w *World) play(s Step) {
	verb, rest := s.Words[0], s.Words[1:]
	w.say("> %s", strings.Join(s.Words, " "))
	w.books.stir(w)
	if w.plane.c == nil && slices.Contains([]string{"adopt", "label", "deploy", "undeploy", "node", "readd", "duplicate_uuid", "duplicate_nic", "command", "claim", "disk"}, verb) {
		w.after(time.Minute, func() { w.play(s) }) // the operator retries
		return
	}
	switch verb {
	case "adopt":
		m := w.names[rest[0]]
		if m == nil {
			m = w.rack(rest[0])
		}
		w.refused(m.adopt(labels(rest[1:])))
	case "deploy":
		w.refused(w.want(rest[0], number(rest[1])))
	case "undeploy":
		delete(w.books.wanted, rest[0])
		delete(w.books.reached, rest[0])
		w.refused(w.plane.as(operator).RemoveModule(w.ctx, rest[0]))
	case "net":
		n, err := parseNetwork(rest)
		w.must(err)
		w.network = n
		w.books.wrong(w)
	case "kill":
		w.books.wrong(w)
		w.plane.die(span(rest[0]))
	case "kill_on_commit":
		w.books.wrong(w)
		w.plane.kill = span(rest[0])
	case "off":
		if rest[0] == "all" {
			w.load.returned = w.now.Add(span(rest[1]) + 30*time.Minute).Unix()
		}
		for _, m := range w.all {
			if rest[0] == "all" || rest[0] == m.name {
				m.powerOff()
				w.after(span(rest[1])+w.between(time.Minute, 3*time.Minute), m.powerOn)
			}
		}
	default:
		if m := w.names[rest[0]]; m != nil && m.nodeID != "" {
			m.play(verb, rest[1:])
		}
	}
}

func (w *World) refused(err error) {
	if err != nil {
		w.say("rejected: %s", w.named(err.Error()))
	}
}

func number(text string) int         { n, _ := strconv.Atoi(text); return n }
func span(text string) time.Duration { d, _ := time.ParseDuration(text); return d }

func (w *World) want(name string, version int) error {
	m, err := wanted(name, version)
	w.must(err)
	if _, err = w.plane.as(operator).AddModule(w.ctx, api.AddModuleRequest{Module: *m}); err == nil {
		w.books.wanted[name] = m
	}
	return err
}

// play executes a step that concerns one machine.
func (m *machine) play(verb string, rest []string) {
	w := m.w
	switch verb {
	case "label":
		_, err := w.plane.as(operator).LabelNode(w.ctx, m.nodeID, api.LabelChange{Set: labels(rest)})
		w.refused(err)
	case "node":
		w.refused(m.policy(rest[0]))
	case "readd":
		w.refused(m.readd(labels(rest)))
	case "duplicate_uuid":
		m.twin()
	case "duplicate_nic":
		m.clone()
	case "command":
		_, err := w.plane.as(operator).SendCommand(w.ctx, m.nodeID, api.CommandKind(rest[0]))
		w.refused(err)
	case "claim":
		w.refused(m.claim(span(rest[0])))
	case "slow":
		m.lag(span(rest[0]), span(rest[1]))
	case "lose_state":
		m.forget()
	case "partition":
		m.leave(span(rest[0]))
	case "power_cut":
		m.node.Resources.Faults.PowerCutAt = number(rest[0])
	case "fail_silently":
		w.books.wrong(w)
		m.node.Resources.Faults.SilentFailures = number(rest[0])
	case "shift_clock":
		m.skew += span(rest[0])
	case "unhealthy":
		w.refused(m.sicken(rest[0], span(rest[1])))
	case "pull", "plug", "blank", "disk":
		if d := m.drive(rest[0]); d != nil {
			w.refused(m.playDisk(verb, d, rest[1:]))
		}
	}
}

// adopt enrolls the machine with a token, labels it and powers it on.
func (m *machine) adopt(labels map[string]string) error {
	w := m.w
	if m.nodeID != "" {
		return fmt.Errorf("%s is already a node", m.name)
	}
	reply, err := m.enrol(m.node.Facts.UUID, m.node.Facts.Serial, m.node.Facts.MACs)
	if err != nil {
		return err
	}
	m.nodeID, m.key, m.gone = reply.NodeID, reply.APIKey, false
	w.nodes[m.nodeID] = m
	if len(labels) > 0 {
		if _, err = w.plane.as(operator).LabelNode(w.ctx, m.nodeID, api.LabelChange{Set: labels}); err != nil {
			return err
		}
	}
	m.powerOn()
	return nil
}

// enroll redeems a new token with this machine's facts and the given identifiers.
func (m *machine) enrol(uuid, serial string, macs []string) (r api.EnrollReply, err error) {
	w := m.w
	issued, err := w.plane.as(operator).IssueEnrollmentToken(w.ctx, api.IssueEnrollmentTokenRequest{})
	if err != nil {
		return r, err
	}
	t, err := enrolltoken.Decode(issued.Token)
	if err != nil {
		return r, err
	}
	facts := m.node.Facts
	facts.UUID, facts.Serial, facts.MACs, facts.AdminMAC = uuid, serial, macs, macs[0]
	return w.plane.as(api.Caller{Source: m.node.Address}).Enroll(w.ctx, api.EnrollRequest{
		TokenID: t.ID, Secret: base64.RawURLEncoding.EncodeToString(t.Secret), Nonce: fmt.Sprintf("%032x", w.dice.Uint64()),
		ServerUUID: facts.UUID, Hostname: facts.Hostname, Sysinfo: facts.Sysinfo()})
}

func (m *machine) policy(event string) error {
	s := m.w.plane.as(operator)
	if event != "expunge" {
		_, err := s.TransitionNode(m.w.ctx, m.nodeID, api.Event(event))
		return err
	}
	_, err := s.ExpungeNode(m.w.ctx, m.nodeID, api.ExpungeRequest{Confirm: m.node.Facts.UUID, Reason: "scenario step"})
	if err == nil {
		m.leaves()
	}
	return err
}

// markGone stops counting the machine's replicas after an operator has expunged it.
func (m *machine) leaves() {
	m.gone = true
	m.w.books.power(m)
}

// readd wipes a decommissioned machine and enrolls it again.
func (m *machine) readd(labels map[string]string) error {
	w := m.w
	s := w.plane.as(operator)
	n, err := s.Node(w.ctx, m.nodeID)
	if err != nil {
		return err
	}
	if n.State != api.NodeDecommissioned {
		return fmt.Errorf("%s is not decommissioned: policy %s, state %s", m.name, n.Policy, n.State)
	}
	if n.Expunged != nil {
		if _, err := s.TransitionRegistration(w.ctx, m.node.Facts.UUID, lifecycle.Readmit); err != nil {
			return err
		}
	}
	m.powerOff()
	m.wiped()
	m.nodeID, m.identity.Certificate, m.nextKey, m.away, m.claims = "", nil, "", false, nil
	return m.adopt(labels)
}

// enrollDuplicateUUID enrolls another machine with this machine's UUID. It must not
// take over this machine's node.
func (m *machine) twin() {
	r, err := m.enrol(m.node.Facts.UUID, m.node.Facts.Serial+"T", []string{strings.Replace(m.node.Facts.MACs[0], "52:54", "52:55", 1)})
	m.w.refused(err)
	if err == nil && r.NodeID == m.nodeID && !m.gone {
		m.w.fail("a machine with the UUID of %s was enrolled as its node", m.name)
	}
}

// partition cuts the machine off from the network for d.
func (m *machine) leave(d time.Duration) {
	w := m.w
	if m.away {
		return
	}
	m.away = true
	w.books.bad++
	turn := m.turn
	if m.poll != nil {
		m.hangUp()
		w.unanswered(m, turn, ask{what: sim.CallNext})
	}
	w.after(d, func() {
		m.away = false
		w.books.bad--
		w.books.wrong(w)
	})
}
