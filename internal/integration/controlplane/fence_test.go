package controlplane_test

import (
	"encoding/base64"
	"net/http"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/client"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/power"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/sim/redfish"
	"muster.internal/internal/testbed"
)

// expungeByAPI dates the expunge by the server's clock.
func (w *worker) expungeByAPI() {
	w.f.Helper()
	_, err := w.f.admin().ExpungeNode(w.f.Context(), w.node, api.ExpungeRequest{Confirm: w.uuid, Reason: "unreachable"})
	w.f.ok(err)
}

func (w *worker) fence() {
	w.f.Helper()
	_, err := w.f.admin().FenceNode(w.f.Context(), w.node, api.FenceRequest{ConfirmOff: true, Reason: "unplugged"})
	w.f.ok(err)
}

func (w *worker) detail() api.NodeDetail {
	w.f.Helper()
	d, err := w.f.admin().Node(w.f.Context(), w.node)
	w.f.ok(err)
	return d
}

// steps returns the state of each step of the worker's expunge.
func (w *worker) steps() string {
	var all []string
	for _, s := range w.detail().ExpungeSteps {
		all = append(all, string(s.State))
	}
	return strings.Join(all, " ")
}

// newSingleton returns a fleet in which the agent of lost has gone silent while running the
// module "one".
func newSingleton(p *Server) (f *workerFleet, lost *worker) {
	f = newWorkers(p)
	f.addModules(OneModule)
	lost = f.add(nil)
	f.waitFor("w1 runs the module", func() bool { return f.namesRunning("one") == "w1" })
	spare := f.add(nil)
	f.waitFor("w2 is in service", func() bool { _, s := spare.state(); return s == api.NodeInService })
	lost.powerOff()
	return f, lost
}

// waitForFence waits until the replacement is reserved, and checks that it is not running.
func (f *workerFleet) waitForFence(lost *worker) {
	f.Helper()
	f.waitFor("the plan waits", func() bool { return f.planMentions("is pending on") && f.planMentions(api.FenceCommand(lost.node)) })
	if on := f.namesRunning("one"); strings.Contains(on, "w2") {
		f.Fatalf("the module runs on %s before the fence", on)
	}
}

func (f *workerFleet) waitForReplacement(lost *worker, evidence api.FenceEvidence) {
	f.Helper()
	f.waitFor("w2 runs the module", func() bool { return strings.Contains(f.namesRunning("one"), "w2") })
	if got := lost.detail().Fence; got.Evidence != evidence || got.At == nil {
		f.Errorf("fence %+v, want evidence %s", got, evidence)
	}
}

func TestFenceByOperator(t *testing.T) {
	t.Parallel()
	p := NewServer(t, "")
	f, lost := newSingleton(p)
	if _, err := p.Admin.FenceNode(t.Context(), lost.node, api.FenceRequest{ConfirmOff: true, Reason: "x"}); !api.IsCode(err, api.CodeConflict) {
		t.Errorf("fencing a node that is not expunged: %v", err)
	}
	preview, err := dryRunExpunge(t.Context(), p.Admin, lost.node)
	f.ok(err)
	if !slices.ContainsFunc(preview.Plan.Final.Waits, func(l api.PlanLine) bool { return l.Attention == api.AttentionFenceWaiting }) {
		t.Errorf("the preview ends with %+v", preview.Plan.Final)
	}
	if i := preview.Impact; len(i.Blocked) > 0 || len(i.Afterwards) == 0 {
		t.Errorf("only the replacement waits, but the expunge has the impact %+v", i)
	}
	lost.expungeByAPI()
	f.waitForFence(lost)
	f.waitFor("the steps show the wait", func() bool { return lost.steps() == "done done skipped waiting waiting" })
	if _, err := p.Admin.FenceNode(t.Context(), lost.node, api.FenceRequest{Reason: "x"}); !api.IsCode(err, api.CodeInvalid) {
		t.Errorf("fencing without the assertion: %v", err)
	}

	// Neither readmitting nor deleting the machine is evidence.
	f.waitFor("w1 is decommissioned", func() bool { _, s := lost.state(); return s == api.NodeDecommissioned })
	_, err = p.Admin.TransitionRegistration(t.Context(), lost.uuid, lifecycle.Readmit)
	f.ok(err)
	f.ok(p.Admin.DeleteRegistration(t.Context(), lost.uuid, lost.uuid))
	f.waitForFence(lost)

	lost.fence()
	f.waitForReplacement(lost, api.FenceOperator)
	entries, err := api.All(t.Context(), f.s.Audit, api.AuditFilter{})
	f.ok(err)
	if !slices.ContainsFunc(entries, func(e api.AuditEntry) bool { return e.Action == "fence" && strings.HasPrefix(e.Actor, "operator:") }) {
		t.Error("the assertion was not audited")
	}
}

func TestFenceByAgent(t *testing.T) {
	t.Parallel()
	p := NewServer(t, "")
	f, lost := newSingleton(p)
	anyone, err := client.New(p.Control.URL(), "", client.Trust{CA: f.ca})
	f.ok(err)
	defer anyone.Close()
	confirm := func(key string) (api.StopReceipt, error) {
		return anyone.ConfirmStopped(t.Context(), api.StopConfirmation{APIKey: key})
	}
	if _, err := confirm(lost.key); !api.IsCode(err, api.CodeUnauthenticated) {
		t.Errorf("confirming with a valid key: %v", err)
	}
	lost.expungeByAPI()
	if _, err := confirm(lost.key[:len(lost.key)-8] + "00000000"); !api.IsCode(err, api.CodeUnauthenticated) {
		t.Errorf("confirming with a wrong secret: %v", err)
	}
	f.waitForFence(lost)
	for range 2 { // the first response may be lost
		if r, err := confirm(lost.key); err != nil || r.PowerOff {
			t.Errorf("confirming for a shared machine: %+v, %v", r, err)
		}
	}
	f.waitForReplacement(lost, api.FenceAgent)
	f.waitFor("every step has ended", func() bool { return lost.steps() == "done done skipped done done" })

	// The old key says nothing about the machine's next node.
	oldKey := lost.key
	f.waitFor("w1 is decommissioned", func() bool { _, s := lost.state(); return s == api.NodeDecommissioned })
	_, err = p.Admin.TransitionRegistration(t.Context(), lost.uuid, lifecycle.Readmit)
	f.ok(err)
	lost.enroll()
	lost.expungeByAPI()
	if _, err := confirm(oldKey); err != nil || !lost.detail().Unfenced() {
		t.Errorf("after a confirmation with an earlier key: %+v, %v", lost.detail().Fence, err)
	}
}

func TestFenceByPower(t *testing.T) {
	t.Parallel()
	p := NewServer(t, "")
	f, lost := newSingleton(p)
	machine := new(PowerSwitch)
	bmc := redfish.New(redfish.Config{UUID: lost.uuid, Username: "root", Password: "secret", Machine: machine})
	address, fingerprint, stop := bmc.Listen()
	defer stop()
	_, err := p.Admin.ChangeMachines(t.Context(), api.MachineChange{IDs: []string{lost.uuid}, Ownership: api.FleetOwned})
	f.ok(err)
	_, err = p.Admin.ConfirmBMC(t.Context(), lost.uuid, api.ConfirmBMCRequest{Protocol: api.BMCRedfish, Address: address, Username: "root", Password: "secret", Fingerprint: fingerprint})
	f.ok(err)
	audited := func(action string) int {
		entries, err := api.All(t.Context(), f.s.Audit, api.AuditFilter{})
		f.ok(err)
		return len(slices.DeleteFunc(entries, func(e api.AuditEntry) bool { return e.Action != action }))
	}

	bmc.SetIdentity("00000000-0000-4000-8000-00000000beef", "another") // every call fails
	lost.expungeByAPI()
	f.waitFor("the power-off fails", func() bool { return audited("power_failed") > 0 })
	f.waitForFence(lost)
	f.waitFor("the steps show the wait", func() bool { return lost.steps() == "done done waiting waiting waiting" })
	if !machine.PoweredOn() {
		t.Error("the machine was powered off through the BMC of another")
	}

	bmc.SetIdentity(lost.uuid, "")
	p.Advance(61 * time.Second)
	f.waitForReplacement(lost, api.FencePowerOff)
	if machine.PoweredOn() {
		t.Error("the node was fenced, but its machine is on")
	}

	machine.Off.Store(false)
	p.Advance(61 * time.Second)
	f.waitFor("the machine is off again", func() bool { return audited("power_succeeded") == 2 })
	if n := audited("expunged_seen_on"); n != 1 || machine.PoweredOn() {
		t.Errorf("%d events, and the machine is on: %v", n, machine.PoweredOn())
	}
	confirm := func() bool {
		r, err := p.Admin.ConfirmStopped(t.Context(), api.StopConfirmation{APIKey: lost.key})
		f.ok(err)
		return r.PowerOff
	}
	if !confirm() {
		t.Error("the agent of a fleet-owned machine is not told to power off")
	}

	f.waitFor("w1 is decommissioned", func() bool { _, s := lost.state(); return s == api.NodeDecommissioned })
	_, err = p.Admin.TransitionRegistration(t.Context(), lost.uuid, lifecycle.Readmit)
	f.ok(err)
	machine.Off.Store(false)
	p.Advance(6 * time.Second)
	if power, err := p.Admin.ReadPower(t.Context(), lost.uuid); err != nil || power.State != api.PowerOn {
		t.Fatalf("a reading before the next poll: %+v, %v", power, err)
	}
	requests := audited("request_power")
	f.ok(f.s.Power.EnforceFences(t.Context(), time.Now().Add(183*time.Second)))
	if confirm() || audited("request_power") != requests || !machine.PoweredOn() {
		t.Error("a readmitted machine is powered off")
	}
}

func TestFenceInterruptsLongShutdown(t *testing.T) {
	testbed.Part(t, "servers")
	t.Parallel()
	p := NewServer(t, "")
	f, lost := newSingleton(p)
	bmc := redfish.New(redfish.Config{UUID: lost.uuid, Username: "root", Password: "secret", Machine: new(PowerSwitch)})
	address, fingerprint, stop := bmc.Listen()
	defer stop()
	_, err := p.Admin.ChangeMachines(t.Context(), api.MachineChange{IDs: []string{lost.uuid}, Ownership: api.FleetOwned})
	f.ok(err)
	_, err = p.Admin.ConfirmBMC(t.Context(), lost.uuid, api.ConfirmBMCRequest{Protocol: api.BMCRedfish, Address: address, Username: "root", Password: "secret", Fingerprint: fingerprint})
	f.ok(err)
	var requested atomic.Bool
	bmc.SetFaults(redfish.Faults{Ignore: true, Intercept: func(r *http.Request) *redfish.Answer {
		requested.CompareAndSwap(false, r.Method == http.MethodPost)
		return nil
	}})
	_, err = p.Admin.RequestPower(t.Context(), api.PowerRequest{Machines: []string{lost.uuid}, Action: api.PowerActionShutdown, Force: true, Confirm: []string{"one"}})
	f.ok(err)
	f.waitFor("the shutdown is requested", requested.Load)

	// Without renewals, the shutdown would be requested again, and would now succeed.
	bmc.SetFaults(redfish.Faults{})
	time.Sleep(power.BMCLeaseTerm + 5*time.Second)
	if resets := bmc.State().Resets; len(resets) > 0 {
		t.Fatalf("the lease was lost: %v", resets)
	}
	lost.expungeByAPI()
	began := time.Now()
	f.waitForReplacement(lost, api.FencePowerOff)
	if took := time.Since(began); took > power.BMCLeaseTerm {
		t.Errorf("fencing waited %v for the shutdown", took)
	}
}

func TestTakeoverNeedsEvidence(t *testing.T) {
	t.Parallel()
	p := NewServer(t, "")
	f, lost := newSingleton(p)
	facts := (&worker{n: 9, uuid: "5ca1ab1e-0000-4000-8000-000000000099"}).facts()
	takeOver := func(confirmOff bool) error {
		token, secret, err := f.s.Registration.CreateEnrollmentToken(t.Context(), time.Now(), Ada, api.IssueEnrollmentTokenRequest{AsNode: lost.node, ConfirmOff: confirmOff})
		f.ok(err)
		_, err = f.s.Registration.RedeemToken(t.Context(), time.Now(), api.Caller{}, api.EnrollRequest{TokenID: token.ID, Secret: base64.RawURLEncoding.EncodeToString(secret),
			Nonce: strings.Repeat("9", 32), ServerUUID: facts.UUID, Hostname: facts.Hostname, Sysinfo: facts.Sysinfo()})
		return err
	}
	if err := takeOver(false); !api.IsCode(err, api.CodeConflict) || !strings.Contains(err.Error(), "--confirm-off") {
		t.Errorf("a takeover without evidence: %v", err)
	}
	if err := takeOver(true); err != nil || lost.detail().ServerUUID != facts.UUID {
		t.Errorf("a takeover with the assertion: %v", err)
	}
}
