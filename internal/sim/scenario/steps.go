package scenario

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/client"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/host/nodeclient"
	"muster.internal/internal/proto/enrolltoken"
	"muster.internal/internal/proto/setup"
)

// operatorSteps are the steps that need the control plane.
var operatorSteps = []string{
	"adopt", "label", "deploy", "undeploy", "node", "readd", "duplicate_uuid", "duplicate_nic", "command", "claim",
	"disk", "secret", "budget", "rollout", "reboot", "pin", "key", "backup", "restore", "accept", "lie",
	"patch", "patch_no_reboot", "window", "declare", "give_up", "power", "confirm_clock", "ca", "value", "apply",
}

// changeSteps are the steps that can change what placements run.
var changeSteps = []string{"deploy", "apply", "secret", "value", "label", "rollout"}

// playStep executes a step. An operator's step waits for the control plane and for the
// operator's earlier steps, so that a resume cannot overtake its quiesce.
func (w *simulation) playStep(s Step) {
	if !slices.Contains(operatorSteps, s.Words[0]) {
		w.executeStep(s)
		return
	}
	w.pendingSteps = append(w.pendingSteps, s)
	if len(w.pendingSteps) == 1 { // with earlier steps in the queue, playPendingSteps is already scheduled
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
	w.pendingSteps = w.pendingSteps[1:]
	if len(w.pendingSteps) > 0 {
		w.scheduleAfter(0, w.playPendingSteps)
	}
}

// executeStep executes one step. Rejected operator requests are recorded in the transcript.
func (w *simulation) executeStep(s Step) {
	verb, args := s.Words[0], s.Words[1:]
	w.logf("> %s", strings.Join(s.Words, " "))
	w.invariants.noteActivity(w)
	if slices.Contains(changeSteps, verb) {
		w.invariants.outcomes.requestedAt = w.now
	}
	switch verb {
	case "apply":
		w.logRejection(w.apply(args))
	case "adopt":
		m := w.names[args[0]]
		if m == nil {
			m = w.addMachine(args[0])
		}
		w.logRejection(m.adopt(parseLabels(args[1:])))
	case "deploy":
		w.logRejection(w.deployModule(args[0], parseInt(args[1]), defect(strings.Join(args[2:], " "))))
	case "key":
		w.logRejection(w.playKey(args[0]))
	case "backup":
		w.must(w.backUp())
	case "restore":
		w.must(w.restore())
	case "undeploy":
		w.logRejection(w.removeModule(args[0]))
	case "secret":
		w.logRejection(w.setSecret(args[0]))
	case "budget":
		w.logRejection(w.changeBudget(api.BudgetChange{MaxUnavailable: new(module.Amount(args[0]))}))
	case "rollout":
		w.logRejection(w.controlRollouts(args[0], args[1]))
	case "reboot":
		w.logRejection(w.rebootNodes(args))
	case "patch", "patch_no_reboot":
		w.logRejection(w.patchNodes(args, api.Patch{NoReboot: verb == "patch_no_reboot"}))
	case "window":
		w.logRejection(w.setWindow(parseDuration(args[0])))
	case "net":
		n, err := parseNetwork(args)
		w.must(err)
		w.network = n
	case "second_address":
		w.plane.addAddress()
	case "unreachable":
		w.blockHost(hosts[parseInt(args[0])-1], parseDuration(args[1]))
	case "certificates":
		w.plane.setCertificateTTL(parseDuration(args[0]))
	case "ca":
		w.logRejection(w.plane.changeCA(args[0]))
	case "clock":
		w.plane.setClock(parseInt(args[0]))
	case "confirm_clock":
		w.logRejection(w.plane.confirmClock())
	case "kill":
		w.plane.crash(parseDuration(args[0]))
	case "kill_on_commit":
		w.plane.killOnCommit = parseDuration(args[0])
	case "off":
		if args[0] == "all" {
			w.load.recoveryEnd = w.now.Add(parseDuration(args[1]) + 30*time.Minute).Unix()
		}
		for _, m := range w.machines {
			if args[0] == "all" || args[0] == m.name {
				m.powerOff()
				w.scheduleAfter(parseDuration(args[1])+w.randomDuration(time.Minute, 3*time.Minute), m.powerOn)
			}
		}
	default:
		if m := w.names[args[0]]; m != nil && m.nodeID != "" {
			m.playStep(verb, args[1:])
		}
	}
}

// logRejection adds err to the transcript, unless it is nil. A rejected request is not a failure of
// the scenario.
func (w *simulation) logRejection(err error) {
	if err != nil {
		w.logf("rejected: %s", w.replaceIDs(err.Error()))
	}
}

func parseInt(text string) int                { n, _ := strconv.Atoi(text); return n }
func parseDuration(text string) time.Duration { d, _ := time.ParseDuration(text); return d }

// playStep executes a step that concerns one machine.
func (m *machine) playStep(verb string, args []string) {
	w := m.w
	switch verb {
	case "label":
		// The operator confirms the impact on all modules in advance.
		labels := api.LabelChange{Set: parseLabels(args), Confirm: slices.Collect(maps.Keys(w.invariants.desired))}
		_, err := w.plane.as(operator).ChangeMachines(w.ctx, api.MachineChange{IDs: []string{m.nodeID}, Labels: labels})
		w.logRejection(err)
	case "value":
		_, err := w.plane.as(operator).Declare(w.ctx, m.nodeID, resource.Declaration{Values: parseLabels(args), Resources: []resource.Resource{}})
		w.logRejection(err)
	case "node":
		w.logRejection(m.setPolicy(args[0]))
	case "pin":
		w.pinned = m.nodeID
		w.logRejection(w.deployModule("pinned", parseInt(args[0]), ""))
	case "accept":
		w.logRejection(m.accept())
	case "lie":
		m.lie()
	case "declare":
		w.logRejection(m.declare(args[0]))
	case "jam":
		m.jam(args[0])
	case "give_up":
		w.logRejection(m.giveUp())
	case "power":
		w.logRejection(m.requestPower(api.PowerAction(args[0]), slices.Contains(args, "now")))
	case "readd":
		w.logRejection(m.readd(parseLabels(args)))
	case "duplicate_uuid":
		m.enrollDuplicateUUID()
	case "duplicate_nic":
		m.enrollDuplicateNIC()
	case "command":
		w.logRejection(w.sendCommand(m, api.CommandKind(args[0])))
	case "claim":
		w.logRejection(m.addClaim(parseDuration(args[0])))
	case "slow":
		m.addLatency(parseDuration(args[0]), parseDuration(args[1]))
	case "lose_state":
		m.loseAgentState()
	case "partition":
		m.partition(parseDuration(args[0]))
	case "power_cut":
		m.node.Resources.Faults.PowerCutAt = parseInt(args[0])
	case "fail_silently":
		m.node.Resources.Faults.SilentFailures = parseInt(args[0])
		m.failedSilently = true
	case "stall":
		m.node.Resources.Faults.Stall = parseDuration(args[0])
	case "shift_clock":
		m.skew += parseDuration(args[0])
		m.expirePoll() // the certificate may now seem due for renewal
	case "power_cut_saving":
		m.cutAtSave = parseInt(args[0])
	case "lose_credential":
		m.lostCredential = parseInt(args[0])
	case "lock":
		m.lockPackages(parseDuration(args[0]))
	case "fail_reboot":
		m.failedReboot = parseInt(args[0])
	case "lose_permission":
		m.lostPermission = parseInt(args[0])
	case "unhealthy":
		w.logRejection(m.makeUnhealthy(args[0], parseDuration(args[1])))
	case "pull", "plug", "blank", "disk":
		if d := m.findDrive(args[0]); d != nil {
			w.logRejection(m.playDisk(verb, d, args[1:]))
		}
	}
}

// adopt enrolls the machine with a token, labels it and powers it on.
func (m *machine) adopt(labels map[string]string) error {
	w := m.w
	if m.nodeID != "" {
		return fmt.Errorf("%s is already a node", m.name)
	}
	issued, reply, err := m.enroll(m.node.Facts.UUID, m.node.Facts.Serial, m.node.Facts.MACs)
	if err != nil {
		return err
	}
	m.nodeID, m.node.Credentials.Current = reply.NodeID, issued
	m.hasLeftFleet = false
	w.nodes[m.nodeID] = m
	if len(labels) > 0 {
		change := api.MachineChange{IDs: []string{m.nodeID}, Labels: api.LabelChange{Set: labels}}
		if _, err := w.plane.as(operator).ChangeMachines(w.ctx, change); err != nil {
			return err
		}
	}
	m.powerOn()
	return nil
}

// enroll redeems a new token with this machine's facts and the given identifiers. That takes no time, so
// that the next step can rely on the node. While the network loses messages, it may lose the first reply.
func (m *machine) enroll(uuid, serial string, macs []string) (c setup.Credential, r api.EnrollReply, err error) {
	w := m.w
	issued, err := w.plane.as(operator).IssueEnrollmentToken(w.ctx, api.IssueEnrollmentTokenRequest{})
	if err != nil {
		return c, r, err
	}
	facts := m.node.Facts
	facts.UUID, facts.Serial = uuid, serial
	facts.MACs, facts.AdminMAC = macs, macs[0]
	remote := client.NewWithTransport(w.plane.addresses[0], "", &instantTransport{m, w.withProbability(w.network.loss)})
	e, err := newEnrollment(issued.Token, w.plane.c.CA(), remote, facts)
	if err != nil {
		return c, r, err
	}
	e.Token.OtherURLs = w.plane.addresses[1:]
	return e.Redeem(w.ctx)
}

// newEnrollment returns the enrollment of a machine with the given facts. It retries without a delay.
func newEnrollment(token string, ca []byte, remote *client.Client, facts inventory.Facts) (nodeclient.Enrollment, error) {
	t, err := enrolltoken.Decode(token)
	return nodeclient.Enrollment{
		Token: t, CA: ca, API: remote,
		Machine: api.EnrollRequest{ServerUUID: facts.UUID, Hostname: facts.Hostname, Sysinfo: facts.Sysinfo()},
		Sleep:   func(context.Context, time.Duration) error { return nil },
		Log:     func(string) {},
	}, err
}

// setPolicy has the operator change the policy of the machine's node. The argument event is the last
// word of the scenario step "node", such as "quiesce" or "expunge".
func (m *machine) setPolicy(event string) error {
	s := m.w.plane.as(operator)
	m.resumed = event == "resume"
	if event == "force_quiesce" {
		_, err := s.DrainNode(m.w.ctx, m.nodeID, api.Override{Force: true, Reason: "scenario step"})
		m.w.plane.processAudit() // the audit entry of the drain sets m.drain
		if err != nil {
			return err
		}
		if m.drain != nil {
			m.drain.forced, m.drain.overridden = true, true
		}
		return nil
	}
	if event != "expunge" {
		_, err := s.TransitionNode(m.w.ctx, m.nodeID, api.Event(event))
		return err
	}
	err := acceptImpacts(func(abandon []string) error {
		request := api.ExpungeRequest{Confirm: m.node.Facts.UUID, Reason: "scenario step", AbandonData: abandon}
		_, err := s.ExpungeNode(m.w.ctx, m.nodeID, request)
		return err
	})
	if err != nil {
		return err
	}
	m.markLeftFleet()
	// Later, the operator confirms that the node is off (fences it), if muster is waiting for that.
	// The machine may have enrolled as a new node by then, so keep the current ID.
	id := m.nodeID
	m.w.scheduleAfter(manualFenceDelay, func() { m.fenceIfAwaited(id) })
	return nil
}

// markLeftFleet stops counting the machine's replicas after an operator has expunged it.
func (m *machine) markLeftFleet() {
	m.injectFault(func() { m.hasLeftFleet = true })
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
	m.nodeID = ""
	m.partitioned = false
	m.claims = nil
	return m.adopt(labels)
}

// enrollDuplicateUUID tries to enroll a second machine that has m's UUID. The scenario fails if the
// second machine takes over m's node.
func (m *machine) enrollDuplicateUUID() {
	otherMAC := strings.Replace(m.node.Facts.MACs[0], "52:54", "52:55", 1)
	_, r, err := m.enroll(m.node.Facts.UUID, m.node.Facts.Serial+"T", []string{otherMAC})
	if err != nil {
		m.w.logRejection(err)
		return
	}
	if r.NodeID == m.nodeID && !m.hasLeftFleet {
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
	m.abandonPoll()
	w.scheduleAfter(d, func() {
		m.partitioned = false
		m.noteReachability()
		h.SetCutOff(false)
		w.invariants.noteActivity(w)
	})
}
