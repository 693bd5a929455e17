package machines_test

import (
	"reflect"
	"testing"

	"github.com/google/go-cmp/cmp"

	"muster.internal/api"
	"muster.internal/api/module"
	. "muster.internal/internal/control/controltest"
)

// allSettings returns a valid change of every setting.
func allSettings(ids ...string) api.MachineChange {
	return api.MachineChange{
		IDs: ids, Hostname: new("renamed"), Note: new("lent"), Labels: api.LabelChange{Set: map[string]string{"rack": "r1"}},
		Reservoir: api.ReservoirChange{MemoryMiB: new(int64(512))}, Ownership: api.SharedMachine,
		RootPassword: &api.RootPassword{Password: "a root password"},
	}
}

func TestSettingsChangeTogetherOrNotAtAll(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx, admin := t.Context(), s.At(StartTime, Ada)
		SetUpSite(t, s)
		SetUpNode(t, s, MachineNo(1), StartTime)
		SetUpNode(t, s, MachineNo(2), StartTime)
		first, second := CurrentNode(t, s, MachineNo(1).UUID), CurrentNode(t, s, MachineNo(2).UUID)
		read := func(id string) api.MachineSettings {
			return Must[[]api.MachineSettings](t)(admin.ChangeMachines(ctx, api.MachineChange{IDs: []string{id}}))[0]
		}
		auditLength := func() int64 { return Must[api.AuditVerdict](t)(s.VerifyAudit(ctx)).VerifiedTo }
		before, entries := read(first.ID), auditLength()

		for _, c := range []struct {
			name  string
			spoil func(*api.MachineChange)
			want  api.Code
		}{
			{"name", func(c *api.MachineChange) { c.Hostname = new("a.b") }, api.CodeInvalid},
			{"note", func(c *api.MachineChange) { c.Note = new("\x1b") }, api.CodeInvalid},
			{"label", func(c *api.MachineChange) { c.Labels.Set["a b"] = "c" }, api.CodeInvalid},
			{"reservoir", func(c *api.MachineChange) { c.Reservoir.DiskMiB = new(int64(-1)) }, api.CodeInvalid},
			{"ownership", func(c *api.MachineChange) { c.Ownership = "mine" }, api.CodeInvalid},
			{"password", func(c *api.MachineChange) { c.RootPassword.Password = "short" }, api.CodeInvalid},
			{"a password that is also cleared", func(c *api.MachineChange) { c.ClearRootPassword = true }, api.CodeInvalid},
			{"one name for two machines", func(c *api.MachineChange) { c.IDs = append(c.IDs, second.ID) }, api.CodeConflict},
			{"an unknown machine", func(c *api.MachineChange) { c.IDs = append(c.IDs, "absent") }, api.CodeNotFound},
			{"no machine", func(c *api.MachineChange) { c.IDs = nil }, api.CodeInvalid},
		} {
			change := allSettings(first.ID)
			c.spoil(&change)
			if _, err := admin.ChangeMachines(ctx, change); !api.IsCode(err, c.want) {
				t.Errorf("%s: got %v, want %s", c.name, err, c.want)
			}
			if diff := cmp.Diff(before, read(first.ID)); diff != "" || auditLength() != entries {
				t.Fatalf("%s: the refused request changed something:\n%s", c.name, diff)
			}
		}

		got := Must[[]api.MachineSettings](t)(admin.ChangeMachines(ctx, allSettings(before.MachineID)))[0]
		want := before
		want.Hostname, want.Note, want.Labels = "renamed", "lent", map[string]string{"rack": "r1"}
		want.Reservoir, want.Ownership = module.Capacity{MemoryMiB: 512}, api.SharedMachine
		want.RootPassword = &api.RootPasswordSet{SetAt: StartTime, SetBy: Ada.String()}
		for _, found := range []api.MachineSettings{got, read(first.ID), read(first.ServerUUID), read(before.MachineID)} {
			if diff := cmp.Diff(want, found); diff != "" {
				t.Errorf("(-want +got):\n%s", diff)
			}
		}
		if n := auditLength() - entries; n != 6 {
			t.Errorf("%d audit entries, want one for each of 6 settings", n)
		}
		CheckStore(t, s)
	})
}

// TestEachSettingHasItsPermission fails for a field of api.MachineChange that it does not list.
func TestEachSettingHasItsPermission(t *testing.T) {
	permitted := map[string]map[api.Scope]bool{
		"Hostname":          {api.ScopeFull: true},
		"Note":              {api.ScopeFull: true},
		"Labels":            {api.ScopeFull: true, api.ScopeDeploy: true},
		"Reservoir":         {api.ScopeFull: true},
		"Ownership":         {},
		"RootPassword":      {},
		"ClearRootPassword": {},
	}
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		SetUpSite(t, s)
		SetUpNode(t, s, MachineNo(1), StartTime)
		all := allSettings()
		all.ClearRootPassword = true
		for field, value := range reflect.ValueOf(all).Fields() {
			if field.Name == "IDs" {
				continue
			}
			scopes, listed := permitted[field.Name]
			if !listed {
				t.Errorf("the test lacks the permission of %s", field.Name)
			}
			change := api.MachineChange{IDs: []string{MachineNo(1).UUID}}
			reflect.ValueOf(&change).Elem().FieldByName(field.Name).Set(value)
			for _, scope := range []api.Scope{api.ScopeDeploy, api.ScopeFull} {
				_, err := s.At(StartTime, api.Caller{KeyID: "k", Scope: scope}).ChangeMachines(t.Context(), change)
				if scopes[scope] {
					MustSucceed(t, err)
				} else if !api.IsCode(err, api.CodeForbidden) {
					t.Errorf("%s with a key of scope %s: got %v, want it to be forbidden", field.Name, scope, err)
				}
			}
		}
	})
}
