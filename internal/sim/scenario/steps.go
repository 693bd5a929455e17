package scenario

import (
	"encoding/base64"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/proto/enrolltoken"
	"muster.internal/internal/sim"
)

// operatorSteps are the steps that need the control plane.
var operatorSteps = []string{"adopt", "label", "deploy", "undeploy", "node", "readd", "duplicate_uuid", "duplicate_nic", "command", "claim", "disk", "secret", "budget", "rollout", "reboot",
	"pin", "key", "backup", "restore", "accept", "lie", "patch", "patch_no_reboot", "window", "declare", "give_up", "power", "confirm_clock"}

// playStep executes a step. An operator's step waits for the control plane and for the
// operator's earlier steps, so that a resume cannot overtake its quiesce.
func (w *simulation) playStep(s Step) {
	if !slices.Contains(operatorSteps, s.Words[0]) {
		w.executeStep(s)
	} else if w.pendingSteps = append(w.pendingSteps, s); len(w.pendingSteps) == 1 {
		w.playPendingSteps()
	}
}

// playPendingSteps executes the operator's steps, and retries while the control plane is
// down.
func (w *simulation) playPendingSteps() {
	if w.plane.c == nil {
		w.scheduleAfter(time.Minute, w.playPendingSteps)
		return
	}
	w.executeStep(w.pendingSteps[0])
	if w.pendingSteps = w.pendingSteps[1:]; len(w.pendingSteps) > 0 {
		w.scheduleAfter(0, w.playPendingSteps)
	}
}

// executeStep executes one step. Rejected operator requests are recorded in the transcript.
func (w *simulation) executeStep(s Step) {
	verb, rest := s.Words[0], s.Words[1:]
	w.logf("> %s", strings.Join(s.Words, " "))
	w.invariants.noteActivity(w)
	switch verb {
	case "adopt":
		m := w.names[rest[0]]
		if m == nil {
			m = w.addMachine(rest[0])
		}
		w.logRejection(m.adopt(parseLabels(rest[1:])))
	case "deploy":
		w.logRejection(w.deployModule(rest[0], parseInt(rest[1]), defect(strings.Join(rest[2:], " "))))
	case "key":
		w.logRejection(w.playKey(rest[0]))
	case "backup":
		w.must(w.backUp())
	case "restore":
		w.must(w.restore())
	case "undeploy":
		w.logRejection(w.removeModule(rest[0]))
	case "secret":
		w.logRejection(w.setSecret(rest[0]))
	case "budget":
		w.logRejection(w.setBudget(module.Amount(rest[0])))
	case "rollout":
		w.logRejection(w.controlRollouts(rest[0], rest[1]))
	case "reboot":
		w.logRejection(w.rebootNodes(rest))
	case "patch", "patch_no_reboot":
		w.logRejection(w.patchNodes(rest, api.Patch{NoReboot: verb == "patch_no_reboot"}))
	case "window":
		w.logRejection(w.setWindow(parseDuration(rest[0])))
	case "net":
		n, err := parseNetwork(rest)
		w.must(err)
		w.network = n
	case "clock":
		w.plane.setClock(parseInt(rest[0]))
	case "confirm_clock":
		w.logRejection(w.plane.confirmClock())
	case "kill":
		w.plane.crash(parseDuration(rest[0]))
	case "kill_on_commit":
		w.plane.killOnCommit = parseDuration(rest[0])
	case "off":
		if rest[0] == "all" {
			w.load.recoveryEnd = w.now.Add(parseDuration(rest[1]) + 30*time.Minute).Unix()
		}
		for _, m := range w.machines {
			if rest[0] == "all" || rest[0] == m.name {
				m.powerOff()
				w.scheduleAfter(parseDuration(rest[1])+w.randomDuration(time.Minute, 3*time.Minute), m.powerOn)
			}
		}
	default:
		if m := w.names[rest[0]]; m != nil && m.nodeID != "" {
			m.playStep(verb, rest[1:])
		}
	}
}

func (w *simulation) logRejection(err error) {
	if err != nil {
		w.logf("rejected: %s", w.replaceIDs(err.Error()))
	}
}

func parseInt(text string) int                { n, _ := strconv.Atoi(text); return n }
func parseDuration(text string) time.Duration { d, _ := time.ParseDuration(text); return d }

// playStep executes a step that concerns one machine.
func (m *machine) playStep(verb string, rest []string) {
	w := m.w
	switch verb {
	case "label":
		_, err := w.plane.as(operator).ChangeMachines(w.ctx, api.MachineChange{
			IDs: []string{m.nodeID}, Labels: api.LabelChange{Set: parseLabels(rest), Confirm: slices.Collect(maps.Keys(w.invariants.desired))},
		})
		w.logRejection(err)
	case "node":
		w.logRejection(m.setPolicy(rest[0]))
	case "pin":
		w.pinned = m.nodeID
		w.logRejection(w.deployModule("pinned", parseInt(rest[0]), ""))
	case "accept":
		w.logRejection(m.accept())
	case "lie":
		m.lie()
	case "declare":
		w.logRejection(m.declare(rest[0]))
	case "jam":
		m.jam(rest[0])
	case "give_up":
		w.logRejection(m.giveUp())
	case "power":
		w.logRejection(m.requestPower(api.PowerAction(rest[0]), slices.Contains(rest, "now")))
	case "readd":
		w.logRejection(m.readd(parseLabels(rest)))
	case "duplicate_uuid":
		m.enrollDuplicateUUID()
	case "duplicate_nic":
		m.enrollDuplicateNIC()
	case "command":
		w.logRejection(w.sendCommand(m, api.CommandKind(rest[0])))
	case "claim":
		w.logRejection(m.addClaim(parseDuration(rest[0])))
	case "slow":
		m.addLatency(parseDuration(rest[0]), parseDuration(rest[1]))
	case "lose_state":
		m.loseAgentState()
	case "partition":
		m.partition(parseDuration(rest[0]))
	case "power_cut":
		m.node.Resources.Faults.PowerCutAt = parseInt(rest[0])
	case "fail_silently":
		m.node.Resources.Faults.SilentFailures = parseInt(rest[0])
	case "shift_clock":
		m.skew += parseDuration(rest[0])
	case "unhealthy":
		w.logRejection(m.makeUnhealthy(rest[0], parseDuration(rest[1])))
	case "pull", "plug", "blank", "disk":
		if d := m.findDrive(rest[0]); d != nil {
			w.logRejection(m.playDisk(verb, d, rest[1:]))
		}
	}
}

// adopt enrolls the machine with a token, labels it and powers it on.
func (m *machine) adopt(labels map[string]string) error {
	w := m.w
	if m.nodeID != "" {
		return fmt.Errorf("%s is already a node", m.name)
	}
	reply, err := m.enroll(m.node.Facts.UUID, m.node.Facts.Serial, m.node.Facts.MACs)
	if err != nil {
		return err
	}
	m.nodeID, m.key, m.gone = reply.NodeID, reply.APIKey, false
	w.nodes[m.nodeID] = m
	if len(labels) > 0 {
		if _, err = w.plane.as(operator).ChangeMachines(w.ctx, api.MachineChange{IDs: []string{m.nodeID}, Labels: api.LabelChange{Set: labels}}); err != nil {
			return err
		}
	}
	m.powerOn()
	return nil
}

// enroll redeems a new token with this machine's facts and the given identifiers.
func (m *machine) enroll(uuid, serial string, macs []string) (r api.EnrollReply, err error) {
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
		TokenID: t.ID, Secret: base64.RawURLEncoding.EncodeToString(t.Secret), Nonce: fmt.Sprintf("%032x", w.rng.Uint64()),
		ServerUUID: facts.UUID, Hostname: facts.Hostname, Sysinfo: facts.Sysinfo()})
}

func (m *machine) setPolicy(event string) error {
	s := m.w.plane.as(operator)
	if m.resumed = event == "resume"; event == "force_quiesce" {
		_, err := s.DrainNode(m.w.ctx, m.nodeID, api.Override{Force: true, Reason: "scenario step"})
		if m.w.plane.processAudit(); err == nil && m.drain != nil {
			m.drain.forced = true
		}
		return err
	}
	if event != "expunge" {
		_, err := s.TransitionNode(m.w.ctx, m.nodeID, api.Event(event))
		return err
	}
	err := acceptImpacts(func(abandon []string) error {
		_, err := s.ExpungeNode(m.w.ctx, m.nodeID, api.ExpungeRequest{Confirm: m.node.Facts.UUID, Reason: "scenario step", AbandonData: abandon})
		return err
	})
	if err == nil {
		m.markGone()
		id := m.nodeID
		m.w.scheduleAfter(operatorPatience, func() { m.fenceIfAwaited(id) })
	}
	return err
}

// markGone stops counting the machine's replicas after an operator has expunged it.
func (m *machine) markGone() {
	m.injectFault(func() { m.gone = true })
	m.w.invariants.onPower(m)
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
	if n.Unfenced() {
		if err := m.fence(); err != nil {
			return err
		}
	}
	if n.Expunged != nil {
		if _, err := s.TransitionRegistration(w.ctx, m.node.Facts.UUID, lifecycle.Readmit); err != nil {
			return err
		}
	}
	m.powerOff()
	m.wipe()
	m.nodeID, m.identity.Certificate, m.nextKey, m.partitioned, m.claims = "", nil, "", false, nil
	return m.adopt(labels)
}

// enrollDuplicateUUID enrolls another machine with this machine's UUID. It must not
// take over this machine's node.
func (m *machine) enrollDuplicateUUID() {
	r, err := m.enroll(m.node.Facts.UUID, m.node.Facts.Serial+"T", []string{strings.Replace(m.node.Facts.MACs[0], "52:54", "52:55", 1)})
	m.w.logRejection(err)
	if err == nil && r.NodeID == m.nodeID && !m.gone {
		m.w.fail("a machine with the UUID of %s was enrolled as its node", m.name)
	}
}

// partition cuts the machine off from the network for d.
func (m *machine) partition(d time.Duration) {
	w := m.w
	if m.partitioned {
		return
	}
	m.injectFault(func() { m.partitioned = true })
	h := m.hypervisor()
	h.SetCutOff(true)
	turn := m.turn
	if m.poll != nil {
		m.abandonPoll()
		w.scheduleTimeout(m, turn, request{call: sim.CallNext})
	}
	w.scheduleAfter(d, func() {
		m.partitioned = false
		h.SetCutOff(false)
		w.invariants.noteActivity(w)
	})
}
