package fleet

import (
	"errors"
	"strings"
	"testing"

	"muster.internal/api"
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
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		setUpSite(t, s)
		live, first, second, unapproved := machineNo(1), machineNo(2), machineNo(3), machineNo(4)
		setUpNode(t, s, live, startTime)
		for _, b := range []testMachine{first, second, unapproved} {
			announceAndSurvey(t, s, b, startTime)
		}
		execSQL(t, s, "UPDATE registrations SET hostname = 'web1' WHERE server_uuid = '"+unapproved.uuid+"'")
		approve := func(b testMachine, hostname string) error {
			a := newApproval(t, s, b, startTime)
			a.Plan.Hostname = hostname
			_, err := s.Registration.SaveApproval(ctx, startTime, ada, b.uuid, a)
			return err
		}
		wantRefused := func(b testMachine, hostname, owner string) {
			t.Helper()
			for step, err := range map[string]error{"planning": s.Registration.CheckHostnameAvailable(ctx, hostname, b.uuid), "approving": approve(b, hostname)} {
				var p *api.Problem
				if !errors.As(err, &p) || p.Code != api.CodeConflict || len(p.Errors) != 1 || p.Errors[0].Field != "hostname" || !strings.Contains(p.Errors[0].Message, owner) {
					t.Errorf("%s with hostname %s: got %v, want a conflict that names %s", step, hostname, err, owner)
				}
			}
			if state := stateOf(t, s, b.uuid); state != api.AwaitingSetup {
				t.Fatalf("state after a refusal: %s", state)
			}
		}

		node := currentNode(t, s, live.uuid)
		wantRefused(first, strings.ToUpper(node.Hostname), node.ID)
		if err := approve(first, "Web1"); err != nil {
			t.Fatalf("a name that an unapproved machine reported: %v", err)
		}
		wantRefused(second, "wEB1", first.uuid)
		for uuid, hostname := range map[string]string{live.uuid: node.Hostname, first.uuid: "web1"} {
			if err := s.Registration.CheckHostnameAvailable(ctx, hostname, uuid); err != nil {
				t.Errorf("the machine's own hostname: %v", err)
			}
		}

		if err := approve(unapproved, ""); err != nil {
			t.Fatalf("no hostname: %v", err)
		}
		if r := must[api.Registration](t)(s.Registration.Registration(ctx, unapproved.uuid)); r.Hostname != "" {
			t.Errorf("a setup without a hostname kept %q, which belongs to another machine", r.Hostname)
		}

		must[api.Registration](t)(s.At(startTime, ada).TransitionRegistration(ctx, live.uuid, lifecycle.FactoryReset))
		if err := approve(second, node.Hostname); err != nil {
			t.Errorf("the hostname of a decommissioned node: %v", err)
		}
		checkStore(t, s)
	})
}
