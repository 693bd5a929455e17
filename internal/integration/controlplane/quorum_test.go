package controlplane_test

import (
	"cmp"
	"encoding/json"
	"fmt"
	"strings"
	"testing"
	"time"

	"filippo.io/age"

	"muster.internal/api"
	"muster.internal/api/resource"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/domain/membership"
	"muster.internal/internal/domain/quorum"
	"muster.internal/internal/sim/redfish"
	"muster.internal/internal/testbed"
)

func TestQuorumPolicy(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		r, ctx := newQuorumRack(p), p.Context()
		a := r.add("")
		public := r.recoveryKey.Recipient().String()
		for want, c := range map[string]api.QuorumPolicyChange{
			"is required":      {Enabled: new(true)},
			"a private key":    {Enabled: new(true), RecoveryKey: new(r.recoveryKey.String())},
			"not an age":       {Enabled: new(true), RecoveryKey: new(public[:len(public)-1])},
			"not a label name": {Enabled: new(true), RecoveryKey: &public, Label: new("Rack 1")},
		} {
			_, err := p.Admin.SetQuorumPolicy(ctx, c)
			r.wantText(p.WantProblem(err, api.CodeInvalid).Error(), want)
			if strings.Contains(err.Error(), "AGE-SECRET") {
				p.Errorf("the error has the key: %v", err)
			}
		}
		_, err := p.Full.SetQuorumPolicy(ctx, api.QuorumPolicyChange{Enabled: new(true), RecoveryKey: &public})
		p.WantProblem(err, api.CodeForbidden)
		if got := r.status().Policy; got != (api.QuorumPolicy{}) {
			p.Fatalf("refused changes left %+v", got)
		}

		// Enabling the policy, and each new epoch, ends a waiting poll.
		wantWoken := func(change func()) {
			answers, version := make(chan api.LinkResponse, 1), a.version
			go func() {
				answer, _ := a.Client.LinkNext(ctx, api.LinkPoll{Version: "1", Capability: api.Capability, BootID: "b", Quorum: version})
				answers <- answer
			}()
			change()
			select {
			case answer := <-answers:
				if !answer.Quorum {
					p.Fatalf("the poll did not ask for a report: %+v", answer)
				}
			case <-time.After(40 * time.Second): // shorter than a poll
				p.Fatal("the poll was not woken")
			}
		}
		wantWoken(func() { r.enable("") })
		r.waitForNext("--allow-standalone")
		r.setPolicy(api.QuorumPolicyChange{AllowStandalone: new(true)})
		first := r.settle(1)
		wantWoken(func() { p.OK(r.rotate(api.RotateQuorumRequest{})) })
		r.add("")
		if q := r.settle(2); q.Threshold != 1 {
			p.Errorf("a standalone quorum has the threshold %d", q.Threshold)
		}

		// SmartOS has no agent that could join.
		smartOS := p.NewAgent(9)
		_, err = smartOS.Client.Refresh(ctx, api.RefreshRequest{Sysinfo: fmt.Appendf(nil, `{"UUID": %q, "System Type": "SunOS"}`, smartOS.UUID)})
		p.OK(err)
		if d := r.node(&rackMember{Agent: smartOS}); d.State != api.NodeInService || d.Quorum != nil || r.status().WaitingTotal != 0 {
			p.Errorf("a SmartOS node is %s and waits for %+v", d.State, d.Quorum)
		}

		// Withdrawing the consent, and replacing the recovery key, reach the quorum.
		r.setPolicy(api.QuorumPolicyChange{AllowStandalone: new(false)})
		if q := r.settle(2); q.Threshold != 2 {
			p.Errorf("without consent the threshold is %d", q.Threshold)
		}
		next, err := age.GenerateX25519Identity()
		p.OK(err)
		r.setPolicy(api.QuorumPolicyChange{RecoveryKey: new(next.Recipient().String())})
		r.settle(2)
		if r.openCertificate("fleet", r.recoveryKey) != nil || r.diskKey(r.openCertificate("fleet", next), first.Epoch) != r.diskKey(a.member.Keys(), first.Epoch) {
			p.Error("only the new recovery key must yield the first epoch's disk key")
		}
	})
}

func TestQuorumFollowsNodes(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		r := newQuorumRack(p)
		r.enable("rack")
		a, b, c := r.add("r1"), r.add("r1"), r.add("")
		r.waitForNext("2 of the 3 nodes")
		for m, want := range map[*rackMember]string{a: "2 of the 3 nodes", c: "no label rack"} {
			d := r.node(m)
			if r.wantText(d.Quorum.Detail, want); d.State != api.NodeInitializing {
				p.Errorf("%s is %s before it has joined", m.name, d.State)
			}
		}
		r.label(c, "r2") // by mistake
		r.until("r2 has a quorum", func() bool { return len(r.status().Quorums) == 2 })
		r.label(c, "r1")
		first := r.settle(3)
		key := r.diskKey(a.member.Keys(), first.Epoch)
		if n, state := len(r.status().Quorums), r.node(c).State; n != 1 || state != api.NodeInService || first.Threshold != 2 || first.Margin != 1 {
			p.Fatalf("%d quorums, the first %+v; %s is %s", n, first, c.name, state)
		}

		// A member stays when its label changes, and a removal waits for a replacement.
		r.label(b, "r2")
		p.OK(r.transition(c, lifecycle.GracefulRemove))
		r.waitForNext("removing " + api.NodeTitle(c.Node, c.name, "") + " would leave fewer than 3")
		r.wantText(r.node(b).Quorum.Detail, "it stays in this quorum")
		if d := r.node(c); d.State != api.NodeInService || r.first().Epoch != first.Epoch {
			p.Fatalf("the removal did not wait: %+v", d)
		}
		d := r.add("r1")
		d.deaf = true
		r.until("an epoch is pending", func() bool { return r.first().Pending != nil })
		r.wantText(p.WantProblem(r.transition(c, lifecycle.Resume), api.CodeConflict).Error(), "muster disk encryption rotate")
		aborted := r.first().Pending.Epoch
		_, err := p.Admin.AbortQuorumEpoch(p.Context(), "r1", api.AbortEpochRequest{Epoch: aborted})
		p.OK(err)
		r.round()
		r.wantText(r.first().Next, "an operator aborted it")
		d.deaf, c.off = false, true // its key is about to be revoked
		p.OK(r.rotate(api.RotateQuorumRequest{}))
		r.until("n3 is decommissioned", func() bool { return r.node(c).State == api.NodeDecommissioned })
		if q := r.settle(3); q.Epoch <= aborted {
			p.Fatalf("after the replacement: %+v", q)
		}

		// A node that lost its state rejoins, and can derive the keys of its disks again.
		a.loseState()
		r.until("n1 has rejoined", func() bool { return a.member != nil && a.member.Keys() != nil })
		if r.settle(3); r.diskKey(a.member.Keys(), first.Epoch) != key {
			p.Error("the first epoch's disk key has changed")
		}

		// An expunge needs no replacement, even with the policy off, and never lowers K to 1.
		r.setPolicy(api.QuorumPolicyChange{Enabled: new(false)})
		r.expunge(b)
		if q := r.settle(2); q.Threshold != 2 || q.Margin != 0 {
			p.Errorf("after the expunge: %+v", q)
		}
		if step := r.node(b).ExpungeSteps[2]; step.Name != api.StepQuorumLeft || step.State != api.StepDone {
			p.Errorf("the expunge has the step %+v", step)
		}

		// The last members leave together, and the certificate outlives them.
		a.off, d.off = true, true
		p.OK(r.transition(a, lifecycle.GracefulRemove))
		p.OK(r.transition(d, lifecycle.GracefulRemove))
		r.until("the quorum is closed", func() bool { return len(r.status().Quorums) == 0 })
		if r.node(a).State != api.NodeDecommissioned || r.diskKey(r.openCertificate(first.Name, r.recoveryKey), first.Epoch) != key {
			p.Error("the closed quorum holds its nodes, or its certificate is wrong")
		}
	})
}

func TestQuorumWithMembersAway(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		r := newQuorumRack(p)
		m := r.form(5)
		r.switchOff(m[3], m[4])
		r.wantText(p.WantProblem(r.rotate(api.RotateQuorumRequest{}), api.CodeConflict).Error(),
			"needs 4 of its 5 members, and 3 are connected; away: "+r.node(m[3]).Title()+", "+r.node(m[4]).Title()+"; start them")
		before := r.first()
		p.OK(r.rotate(api.RotateQuorumRequest{Force: true}))
		if q := r.settle(5); q.Epoch != before.Epoch+1 || q.Margin != 0 {
			p.Fatalf("after a forced rotation: %+v", q)
		}

		// The revocation does not wait for an epoch, which cannot commit now.
		r.expunge(m[2])
		r.until("a peer has the revocation", func() bool { return m[0].member.Report().Revoked.Has(m[2].id()) })
		if step := r.node(m[2]).ExpungeSteps[2]; step.State != api.StepSkipped || r.first().Margin != -1 {
			p.Errorf("the expunge has the step %+v", step)
		}
		m[3].off, m[4].off = false, false
		r.expunge(m[4])
		r.settle(3)
	})
}

func TestQuorumEncryptsAdoptedDisks(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		r, ctx := newQuorumRack(p), p.Context()
		a := r.add("")
		var hardware api.Hardware
		var want resource.Declaration
		for _, serial := range []string{"OLD", "NEW"} {
			hardware.Disks = append(hardware.Disks, api.HardwareDisk{Disk: api.Disk{Path: "/dev/" + serial, Serial: serial, Model: "m", Size: 1 << 40}})
			p.OK(a.Client.LinkHardware(ctx, hardware))
			d, err := p.Admin.AdoptDisk(ctx, a.Node, api.AdoptDiskRequest{Disk: serial})
			if p.OK(err); d.Encrypted != (serial == "NEW") {
				p.Errorf("disk %s: encrypted is %t", serial, d.Encrypted)
			}
			want.Resources = append(want.Resources, resource.Resource{Disk: &resource.DataDisk{ID: d.ID, Identity: d.Disk.Identity(), Path: "/data/" + serial, Filesystem: "ext4"}})
			r.enable("")
		}
		// The disk stays encrypted without the policy, so its node must still join.
		r.setPolicy(api.QuorumPolicyChange{Enabled: new(false), AllowStandalone: new(true)})
		if !a.MustPoll(p, 0).Quorum {
			p.Error("the agent is not asked for a report")
		}
		r.settle(1)
		_, err := p.Admin.Declare(ctx, a.Node, want)
		p.OK(err)
		if got := a.MustPoll(p, 0).Declaration.Resources; got[0].Disk.Encrypted || !got[1].Disk.Encrypted {
			p.Errorf("declared %+v and %+v", got[0].Disk, got[1].Disk)
		}
		a.disks = []api.QuorumDisk{{ID: want.Resources[1].Disk.ID, Epoch: r.first().Epoch, Open: true}}
		p.OK(r.rotate(api.RotateQuorumRequest{}))
		if got := r.settle(1).Members[0].DescribeDisks(); got != "not rekeyed: NEW; unencrypted: OLD" {
			p.Errorf("disks: %s", got)
		}
	})
}

func TestQuorumCatchesUpAfterRestore(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		r := newQuorumRack(p)
		var beforePolicy, atFirstEpoch func()
		for range 3 {
			r.add("")
		}
		p.WhileStopped(func() { beforePolicy = p.CopyDatabase() }, r.agents()...)
		r.enable("")
		first := r.settle(3)
		key := r.diskKey(r.members[0].member.Keys(), first.Epoch)
		if p.StoreURL == "" { // PostgreSQL keeps one copy
			p.WhileStopped(func() { atFirstEpoch = p.CopyDatabase() }, r.agents()...)
		}
		p.ConnectBooter()
		lost := r.add("")
		newest := r.settle(4)
		lost.off = true // the restored database does not know it
		for _, restore := range []func(){atFirstEpoch, beforePolicy} {
			if restore == nil {
				continue
			}
			r.restoreAndResume(restore)
			q := r.settle(4)
			if r.wantText(fmt.Sprint(q.Members), "a restore lost this node"); q.Name != first.Name || q.Epoch != newest.Epoch {
				p.Fatalf("caught up to %+v, want epoch %d", q, newest.Epoch)
			}
			p.OK(r.rotate(api.RotateQuorumRequest{Force: true}))
			used := newest.Epoch
			if newest = r.settle(4); newest.Epoch <= used+1 {
				p.Errorf("epoch %d may have been used before the restore", newest.Epoch)
			}
		}
		p.WantProblem(r.rotate(api.RotateQuorumRequest{Revoke: []string{r.members[0].Node}}), api.CodeConflict)
		p.WantProblem(r.rotate(api.RotateQuorumRequest{Revoke: []string{"no-member"}}), api.CodeConflict)
		p.OK(r.rotate(api.RotateQuorumRequest{Revoke: []string{lost.Node}}))
		if r.settle(3); r.diskKey(r.openCertificate("fleet", r.recoveryKey), first.Epoch) != key {
			p.Error("the first epoch's disk key has changed")
		}
	})
}

// A node of one quorum must not get the secret of another by claiming to be its member.
func TestQuorumIgnoresFalseClaim(t *testing.T) {
	t.Parallel()
	r := newQuorumRack(NewServer(t, ""))
	r.enable("rack")
	for range 3 {
		r.add("r1")
	}
	before := r.settle(3)
	liar := r.add("r2")
	liar.off = true
	state, _ := json.Marshal(r.members[0].member.Report())
	for range 4 {
		r.OK(liar.PollBusy(r.Server, 0, ""))
		_, err := liar.Client.LinkQuorum(t.Context(), api.QuorumReport{Key: liar.publicKey, Quorum: before.Name, State: state})
		r.OK(err)
		r.round()
	}
	if q := r.first(); q.Epoch != before.Epoch || q.Pending != nil || len(q.Members) != 3 {
		t.Errorf("after the claim: %+v", q)
	}
}

func TestQuorumLimitsDisruption(t *testing.T) {
	t.Parallel()
	r, ctx := newQuorumRack(NewServer(t, "")), t.Context()
	m := r.form(3)
	reboot := func(ids ...string) error {
		_, err := r.Admin.ForceReboot(api.WithDryRun(ctx), api.ForceRebootRequest{NodeIDs: ids})
		return err
	}
	if impacts := api.ImpactsOf(reboot(m[0].Node)); len(impacts) > 0 {
		t.Errorf("one of three has the impacts %v", impacts)
	}
	r.wantText(fmt.Sprint(api.ImpactsOf(reboot(m[0].Node, m[1].Node))), "would have 1 of 3 members available, and needs 2")

	// Even without any module, a drain passes the planner.
	r.node(m[0])
	r.switchOff(m[2])
	r.OK(r.transition(m[0], lifecycle.Quiesce))
	plan, err := r.Admin.Plan(ctx)
	r.OK(err)
	if r.wantText(fmt.Sprint(plan), "would have 1/3 members available"); r.node(m[0]).State != api.NodeInService {
		t.Error("the node was drained")
	}

	// A drained node is not switched off if the quorum has come to need it.
	_, err = r.Admin.DrainNode(ctx, m[0].Node, api.Override{Force: true, Reason: "test"})
	r.OK(err)
	testbed.WaitFor(r, "the forced drain to finish", func() bool { return r.node(m[0]).State == api.NodeQuiesced })
	machine := new(PowerSwitch)
	address, fingerprint, stop := redfish.New(redfish.Config{UUID: m[0].UUID, Username: "root", Password: "secret", Machine: machine}).Listen()
	defer stop()
	_, err = r.Admin.ConfirmBMC(ctx, m[0].UUID, api.ConfirmBMCRequest{Protocol: api.BMCRedfish, Address: address, Username: "root", Password: "secret", Fingerprint: fingerprint})
	r.OK(err)
	off := api.PowerRequest{Action: api.PowerActionOff, Machines: []string{m[0].UUID}}
	_, err = r.Admin.RequestPower(ctx, off)
	r.wantText(r.WantProblem(err, api.CodeConflict).Error(), "cannot cut the power: quorum")
	off.Force = true
	if _, err = r.Admin.RequestPower(ctx, off); len(api.ImpactsOf(err)) != 1 {
		t.Errorf("forcing the power off: %v", err)
	}

	m[1].disks = []api.QuorumDisk{{ID: "d1", Epoch: 9}}
	r.round()
	status, err := r.Admin.FleetStatus(ctx, api.StatusFilter{})
	r.OK(err)
	r.wantText(fmt.Sprint(status.Attention), "margin 0: 2 of 3 members are available")
	WantMetrics(t, r.Control, `muster_quorums{status="no_margin"} 1`, "muster_quorum_locked_disks 1")
}

func TestQuorumChangesDespiteLiars(t *testing.T) {
	for name, c := range map[string]struct {
		rack, claim string
		state       func(n quorum.Epoch) quorum.Report
	}{
		"an outsider has heard of ever later epochs": {rack: "r2", state: func(n quorum.Epoch) quorum.Report { return quorum.Report{Committed: 1, LastEpoch: n * 5000} }},
		"a newcomer has committed a later epoch":     {rack: "r1", state: func(quorum.Epoch) quorum.Report { return quorum.Report{Committed: 99} }},
		"an outsider invents a quorum for the rack":  {rack: "r2", claim: "r1-", state: func(quorum.Epoch) quorum.Report { return quorum.Report{Committed: 1} }},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			r := newQuorumRack(NewServer(t, ""))
			r.enable("rack")
			a, _, stolen := r.add("r1"), r.add("r1"), r.add("r1")
			claim := cmp.Or(c.claim, r.settle(3).Name)
			liar, n := r.add(c.rack), quorum.Epoch(0)
			lie := func() {
				n++
				r.OK(r.lie(liar, claim, c.state(n)))
				r.OK(r.Control.Quorums.AdvanceQuorums(t.Context()))
			}
			lie()
			r.expunge(stolen)
			next := r.add("r1")
			r.until("the stolen member is replaced", func() bool {
				lie()
				c := a.member.Certificate()
				return c.Has(next.id()) && !c.Has(stolen.id())
			})
			r.WantProblem(r.lie(liar, claim, quorum.Report{Revoked: make(quorum.Revocations, quorum.MaxMembers+1)}), api.CodeInvalid)
		})
	}
}

func TestQuorumFormsDespiteUnsignedClaim(t *testing.T) {
	for name, c := range map[string]struct{ label, value string }{"by rack": {"rack", "r1"}, "whole fleet": {"", "fleet"}} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			r := newQuorumRack(NewServer(t, ""))
			liar, invented := r.add(""), c.value+"-00000000"
			r.OK(r.lie(liar, invented, quorum.Report{Committed: 1}))
			r.enable(c.label)
			r.round()
			if s := r.status(); len(s.Quorums) != 0 || len(s.Waiting) != 1 {
				t.Fatalf("after the claim: %+v", s)
			}
			r.wantText(r.status().Waiting[0].Detail, "it claims to follow quorum "+invented)
			r.add("r1")
			r.until("the quorum exists", func() bool { return r.first().Name != "" })
			r.OK(r.lie(liar, r.first().Name, quorum.Report{Committed: 1, LastEpoch: 5000}))
			r.add("r1")
			r.add("r1")
			r.settle(3)
			r.OK(r.lie(liar, invented, quorum.Report{Committed: 1}))
			r.round()
			r.OK(ErrorOf(r.Admin.QuorumStatus(t.Context(), api.QuorumFilter{Name: c.value}))) // it selects one quorum
		})
	}
}

func TestQuorumIgnoresMembersUnsignedEpochs(t *testing.T) {
	t.Parallel()
	r := newQuorumRack(NewServer(t, ""))
	m := r.form(4)
	name, liar := r.first().Name, m[2]
	state := liar.member.Report()
	state.Committed = 99
	lie := func() {
		state.LastEpoch += 5000
		r.OK(r.lie(liar, name, state))
		r.OK(r.Control.Quorums.AdvanceQuorums(t.Context()))
	}
	lie()
	r.expunge(m[3])
	r.until("an epoch is pending", func() bool { lie(); return r.first().Pending != nil })
	pending := r.first().Pending.Epoch
	lie()
	if q := r.first(); q.Pending == nil || q.Pending.Epoch != pending {
		t.Errorf("the claim has canceled epoch %d: %+v", pending, q)
	}
	r.wantText(r.node(liar).Quorum.Detail, "which was never proposed")
}

func TestQuorumLimitsRejoins(t *testing.T) {
	t.Parallel()
	r := newQuorumRack(NewServer(t, ""))
	a := r.form(3)[0]
	rejoined := func() bool { return a.member != nil && a.member.Keys() != nil }
	for range membership.MaxRejoins {
		a.loseState()
		r.until("n1 has rejoined", rejoined)
		r.settle(3)
	}
	a.loseState()
	for range 3 {
		r.round()
	}
	if r.wantText(r.node(a).Quorum.Detail, "muster disk encryption rotate"); rejoined() || r.first().Pending != nil {
		t.Fatal("a member can use up the epochs")
	}
	r.OK(r.rotate(api.RotateQuorumRequest{}))
	r.until("n1 has rejoined", rejoined)
}

func TestQuorumKeepsOutNodeExpungedAfterBackup(t *testing.T) {
	t.Parallel()
	r := newQuorumRack(NewServer(t, ""))
	m := r.form(4)
	var restore func()
	r.WhileStopped(func() { restore = r.CopyDatabase() }, r.agents()...)
	stolen := m[3]
	r.expunge(stolen)
	before := r.settle(3)
	r.WhileStopped(func() { restore(); r.ForgetHistory() }, r.agents()...)
	r.until("the control plane has caught up", func() bool { return r.first().Epoch == before.Epoch })
	stolen.loseState()
	stolen.off = false
	for range 8 {
		r.round()
	}
	if q := r.first(); q.Epoch != before.Epoch || q.Pending != nil || r.node(stolen).Quorum.State != api.MemberRemoved {
		t.Errorf("the expunged node returned: %+v", q)
	}
}

func TestQuorumRefusesResetBelowThreshold(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		r, ctx := newQuorumRack(p), p.Context()
		m := r.form(3)
		p.OK(m[0].Client.LinkHardware(ctx, api.Hardware{Disks: []api.HardwareDisk{{Disk: api.Disk{Path: "/dev/sdb", Serial: "B", Model: "m", Size: 1 << 40}}}}))
		_, err := p.Admin.AdoptDisk(ctx, m[0].Node, api.AdoptDiskRequest{Disk: "B"})
		p.OK(err)
		p.AddBootImage()
		transition := func(m *rackMember, e api.Event) error {
			_, err := p.Admin.TransitionRegistration(ctx, m.UUID, e)
			return err
		}
		m[2].off = true
		p.OK(transition(m[2], lifecycle.FactoryReset))
		const want = "only the recovery key would open the disks of n1"
		r.wantText(p.WantProblem(transition(m[1], lifecycle.FactoryReset), api.CodeConflict).Error(), want)
		r.settle(2)
		p.OK(transition(m[1], lifecycle.Disable))
		r.wantText(p.WantProblem(p.Admin.DeleteRegistration(ctx, m[1].UUID, m[1].UUID), api.CodeConflict).Error(), want)
		p.OK(transition(m[0], lifecycle.FactoryReset)) // n2 has no disk to lose
	})
}
