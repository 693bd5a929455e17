package console_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/sim/dev"
	"muster.internal/internal/testbed"
)

const recoveryKey = "age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p"

// waitForQuorumEpoch sets up the machines, and waits until every member has unlocked an epoch.
func waitForQuorumEpoch(t *testing.T, admin api.Fleet, epoch uint64) api.Quorum {
	t.Helper()
	ctx := t.Context()
	var quorum api.Quorum
	testbed.WaitForSuccess(t, fmt.Sprint("epoch ", epoch), func() error {
		for r := range api.Each(ctx, admin.Registrations, api.RegistrationFilter{}) {
			if p, err := admin.PlanSetup(ctx, r.ServerUUID, api.SetupRequest{}); err == nil && r.State == api.AwaitingSetup {
				admin.ApproveSetup(ctx, r.ServerUUID, api.SetupApproval{Plan: p.Digest, Confirm: r.Serial})
			}
		}
		s, err := admin.QuorumStatus(ctx, api.QuorumFilter{})
		check(t, err)
		if len(s.Quorums) != 1 {
			return fmt.Errorf("%+v", s)
		}
		quorum = s.Quorums[0]
		if quorum.Epoch != epoch || slices.ContainsFunc(quorum.Members, func(m api.QuorumMember) bool { return m.State != api.MemberUnlocked }) {
			return fmt.Errorf("%+v", s)
		}
		return nil
	})
	return quorum
}

func TestExpungeDialogWarnsOfQuorum(t *testing.T) {
	t.Parallel()
	f := startFleet(t, 232, dev.Config{Machines: 3, Linked: true})
	_, err := f.admin.SetQuorumPolicy(t.Context(), api.QuorumPolicyChange{Enabled: new(true), RecoveryKey: new(recoveryKey)})
	check(t, err)
	q := waitForQuorumEpoch(t, f.admin, 1)
	text := textOf(f.signIn(f.URL(), "alice", api.Admin).get("/actions/node-expunge?id=" + q.Members[0].NodeID).root)
	if !strings.Contains(text, "it would have no margin") {
		t.Errorf("the dialog has no warning:\n%s", text)
	}
}
