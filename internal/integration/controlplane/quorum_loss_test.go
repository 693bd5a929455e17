package controlplane_test

import (
	"encoding/base64"
	"fmt"
	"path/filepath"
	"strings"
	"testing"

	"filippo.io/age"

	"muster.internal/api"
	"muster.internal/internal/control"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/sim/redfish"
	"muster.internal/internal/testbed"
)

func TestQuorumWarnsBeforeExpunge(t *testing.T) {
	t.Parallel()
	r := newQuorumRack(NewServer(t, ""))
	m := r.form(4)
	for i, want := range []string{"", "2 members available, and needs 2 to unlock disks: it would have no margin", "1 member available, and needs 2 to unlock disks: a member that restarts would need the recovery key"} {
		r.settle(4 - i)
		plan, err := dryRunExpunge(t.Context(), r.Admin, m[i].Node)
		r.OK(err)
		if r.wantText(fmt.Sprint(plan.Impact.Modules), want); want == "" && len(plan.Impact.Modules) > 0 {
			t.Errorf("one of four has the impacts %v", plan.Impact.Modules)
		}
		r.expunge(m[i])
		r.round()
	}
}

func TestQuorumMemberWithUnreadableStateDoesNotCount(t *testing.T) {
	t.Parallel()
	r := newQuorumRack(NewServer(t, ""))
	a := r.form(3)[0]
	epoch := r.first().Epoch
	_, err := a.Client.LinkQuorum(t.Context(), api.QuorumReport{})
	r.WantProblem(err, api.CodeInvalid)
	a.off = true
	_, err = a.Client.LinkQuorum(t.Context(), api.QuorumReport{Error: "input/output error"})
	r.OK(err)
	r.round()
	if q := r.first(); q.Margin != 0 || q.Pending != nil || q.Members[0].Detail != "input/output error" {
		t.Errorf("after the error: %+v", q)
	}
	a.off = false
	if q := r.settle(3); q.Epoch != epoch || q.Margin != 1 {
		t.Errorf("after the error has passed: %+v", q)
	}
}

// takeOver moves a node to other hardware, whose agent keeps the test's connection.
func (r *quorumRack) takeOver(m *rackMember) {
	r.Helper()
	s, facts := newWorkers(r.Server).s, (&worker{n: 9, uuid: "5ca1ab1e-0000-4000-8000-000000000099"}).facts()
	token, secret, err := s.Registration.CreateEnrollmentToken(r.Context(), r.Clock(), Ada, api.IssueEnrollmentTokenRequest{AsNode: m.Node})
	r.OK(err)
	reply, err := s.Registration.RedeemToken(r.Context(), r.Clock(), api.Caller{}, api.EnrollRequest{TokenID: token.ID, Secret: base64.RawURLEncoding.EncodeToString(secret),
		Nonce: strings.Repeat("9", 32), ServerUUID: facts.UUID, Hostname: facts.Hostname, Sysinfo: facts.Sysinfo()})
	r.OK(err)
	cert, err := r.Anonymous.WithToken(reply.APIKey).LinkCertificate(r.Context(), api.CertificateRequest{CSR: m.CSR(r.Server)})
	r.OK(err)
	m.UseCertificate(r.Server, cert)
}

func TestQuorumRevokesMemberAfterTakeover(t *testing.T) {
	for name, c := range map[string]struct {
		size                      int
		takeover, newKey, revoked bool
	}{
		"other hardware":    {size: 3, takeover: true, newKey: true, revoked: true},
		"moved system disk": {size: 3, takeover: true},
		"lost state":        {size: 3, newKey: true},
		"two members":       {size: 2, takeover: true, newKey: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			r := newQuorumRack(NewServer(t, ""))
			m := r.form(3)
			if c.size == 2 {
				r.expunge(m[2])
				r.round()
			}
			a, old, epoch := m[0], m[0].id(), r.settle(c.size).Epoch
			key := r.diskKey(a.member.Keys(), epoch)
			if c.takeover {
				r.takeOver(a)
			}
			if c.newKey {
				a.loseState()
			}
			a.deaf = true // so that no epoch commits
			for range 3 {
				r.round()
			}
			if got := m[1].member.Report().Revoked.Has(old); got != c.revoked || r.first().Epoch != epoch {
				t.Fatalf("revoked is %t: %+v", got, r.first())
			}
			// The node keeps its place while it is away.
			r.switchOff(a)
			r.switchOff()
			a.deaf, a.off = false, false
			r.until("the node is unlocked", func() bool { return a.member != nil && a.member.Keys() != nil })
			if r.settle(c.size); r.diskKey(a.member.Keys(), epoch) != key {
				t.Error("the node's disk key has changed")
			}
		})
	}
}

func TestQuorumIsCheckedWhenPowerActionStarts(t *testing.T) {
	t.Parallel()
	r, ctx := newQuorumRack(NewServer(t, "")), t.Context()
	m := r.form(5)
	for _, m := range m[:2] {
		r.node(m)
		_, err := r.Admin.DrainNode(ctx, m.Node, api.Override{Force: true, Reason: "test"})
		r.OK(err)
		testbed.WaitFor(t, "the drain", func() bool { return r.node(m).State == api.NodeQuiesced })
		address, fingerprint, stop := redfish.New(redfish.Config{UUID: m.UUID, Username: "root", Password: "secret", Machine: new(PowerSwitch)}).Listen()
		defer stop()
		_, err = r.Admin.ConfirmBMC(ctx, m.UUID, api.ConfirmBMCRequest{Protocol: api.BMCRedfish, Address: address, Username: "root", Password: "secret", Fingerprint: fingerprint})
		r.OK(err)
	}
	result := func(m *rackMember) (o *api.PowerOperation) {
		testbed.WaitFor(t, "the cycle", func() bool {
			p, err := r.Admin.MachinePower(ctx, m.UUID)
			r.OK(err)
			o = p.Operation
			return !o.IsPending()
		})
		return o
	}
	_, err := r.Admin.RequestPower(ctx, api.PowerRequest{Action: api.PowerActionCycle, Machines: []string{m[0].UUID, m[1].UUID}, StaggerSeconds: 200})
	r.OK(err)
	if o := result(m[0]); o.Outcome != api.PowerSucceeded {
		t.Fatalf("the first cycle: %+v", o)
	}
	r.switchOff(m[4])
	r.switchOff() // until the second machine's turn
	r.wantText(fmt.Sprint(result(m[1])), "would have 2 of 5 members available")
}

// Members accept only the key that formed their quorum.
func TestQuorumSigningKeySurvivesBackupAndRestore(t *testing.T) {
	t.Parallel()
	p := NewServer(t, "")
	identity, err := age.GenerateX25519Identity()
	p.OK(err)
	file, target := filepath.Join(t.TempDir(), "backup"), filepath.Join(t.TempDir(), "restored")
	_, err = control.Backup(t.Context(), control.Config{Dir: p.Dir}, file, []age.Recipient{identity.Recipient()}, 0)
	p.OK(err)
	_, err = control.Restore(t.Context(), control.Config{Dir: target}, file, []age.Identity{identity})
	p.OK(err)
	want := newWorkers(p).s.QuorumKey
	if got := openWorkers(t, target, filepath.Join(target, "muster.db")).s.QuorumKey; len(want) == 0 || !got.Equal(want) {
		t.Error("the restored control plane has another key")
	}
}
