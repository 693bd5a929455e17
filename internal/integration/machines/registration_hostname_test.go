package machines_test

import (
	"errors"
	"strings"
	"testing"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
)

// A reported hostname ends up in templates and scripts, so only plain names are
// accepted.
func TestOnlyPlainHostnameIsAccepted(t *testing.T) {
	for reported, want := range map[string]string{
		"db-2.example.org": "db-2.example.org", "": "db1", "{{ secret_key }}": "db1", "$(reboot)": "db1", "-rf": "db1", "db2\n": "db1",
	} {
		var r store.Registration
		r.Hostname = "db1"
		if r.ApplySysinfo(store.Sysinfo{Facts: inventory.Facts{Hostname: reported}}); r.Hostname != want {
			t.Errorf("reported %q, stored %q", reported, r.Hostname)
		}
	}
}

func TestSetupRefusesHostnameOfAnotherMachine(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		live, first, second, unapproved := MachineNo(1), MachineNo(2), MachineNo(3), MachineNo(4)
		SetUpNode(t, s, live, StartTime)
		for _, b := range []Machine{first, second, unapproved} {
			AnnounceAndSurvey(t, s, b, StartTime)
		}
		ExecSQL(t, s, "UPDATE registrations SET hostname = 'web1' WHERE server_uuid = '"+unapproved.UUID+"'")
		approve := func(b Machine, hostname string) error {
			a := BuildApproval(t.Context(), s, b, StartTime)
			a.Plan.Hostname = hostname
			_, err := s.Registration.SaveApproval(ctx, StartTime, Ada, b.UUID, a)
			return err
		}
		wantRefused := func(b Machine, hostname, owner string) {
			t.Helper()
			for step, err := range map[string]error{"planning": s.Registration.CheckHostnameAvailable(ctx, hostname, b.UUID), "approving": approve(b, hostname)} {
				var p *api.Problem
				if !errors.As(err, &p) || p.Code != api.CodeConflict || len(p.Errors) != 1 || p.Errors[0].Field != "hostname" || !strings.Contains(p.Errors[0].Message, owner) {
					t.Errorf("%s with hostname %s: got %v, want a conflict that names %s", step, hostname, err, owner)
				}
			}
			if state := StateOf(t, s, b.UUID); state != api.AwaitingSetup {
				t.Fatalf("state after a refusal: %s", state)
			}
		}

		node := CurrentNode(t, s, live.UUID)
		wantRefused(first, strings.ToUpper(node.Hostname), node.ID)
		if err := approve(first, "Web1"); err != nil {
			t.Fatalf("a name that an unapproved machine reported: %v", err)
		}
		wantRefused(second, "wEB1", first.UUID)
		for uuid, hostname := range map[string]string{live.UUID: node.Hostname, first.UUID: "web1"} {
			if err := s.Registration.CheckHostnameAvailable(ctx, hostname, uuid); err != nil {
				t.Errorf("the machine's own hostname: %v", err)
			}
		}

		Must[api.Registration](t)(s.At(StartTime, Ada).TransitionRegistration(ctx, live.UUID, lifecycle.FactoryReset))
		if err := approve(second, node.Hostname); err != nil {
			t.Errorf("the hostname of a decommissioned node: %v", err)
		}
		CheckStore(t, s)
	})
}
