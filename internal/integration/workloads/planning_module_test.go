package workloads_test

import (
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/planning"
)

// TestModules checks that versions are immutable, that identical content adds no
// version, that only one version is desired, and that removed versions are retained.
func TestModules(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		add := func(m module.Module, want bool) (api.ModuleVersion, error) {
			return s.At(StartTime, Ada).AddModule(ctx, api.AddModuleRequest{Module: m, StoreOnly: !want})
		}
		before := Must[[]api.AuditEntry](t)(api.All(ctx, s.Audit, api.AuditFilter{Subject: "module/motd"}))
		if v := Must[api.ModuleVersion](t)(add(MotdModule("one"), true)); v.Version != 1 || !v.Desired || v.Place != "each node" || !v.AddedAt.Equal(StartTime) {
			t.Errorf("%+v", v)
		}
		if v := Must[api.ModuleVersion](t)(s.At(StartTime.Add(time.Hour), Ada).AddModule(ctx, api.AddModuleRequest{Module: MotdModule("one")})); v.Version != 1 || !v.AddedAt.Equal(StartTime) {
			t.Errorf("adding the same content again: %+v", v)
		}
		if n := len(Must[[]api.AuditEntry](t)(api.All(ctx, s.Audit, api.AuditFilter{Subject: "module/motd"}))) - len(before); n != 2 {
			t.Errorf("%d audit entries for adding and selecting a version, want 2", n)
		}
		if v := Must[api.ModuleVersion](t)(add(MotdModule("two"), false)); v.Version != 2 || v.Desired {
			t.Errorf("%+v", v)
		}
		wanted := Must[[]module.Module](t)(s.Planning.DesiredModules(ctx))
		if len(wanted) != 1 || wanted[0].Version != 1 || wanted[0].Resources[0].File.Content != "one" {
			t.Errorf("%+v", wanted)
		}
		if all := Must[[]api.ModuleVersion](t)(api.All(ctx, s.Planning.Modules, api.ModuleFilter{})); len(all) != 1 || all[0].Version != 1 || !all[0].Desired || all[0].Document != nil {
			t.Errorf("%+v", all)
		}

		// A version's content is immutable, and a new explicit number must be the
		// highest.
		same := MotdModule("two")
		same.Version = 2
		if v := Must[api.ModuleVersion](t)(add(same, true)); v.Version != 2 || !v.Desired {
			t.Errorf("%+v", v)
		}
		other := MotdModule("three")
		for version, code := range map[int64]api.Code{2: api.CodeConflict, 1: api.CodeConflict} {
			other.Version = version
			_, err := add(other, true)
			WantCode(t, err, code)
		}
		other.Version = 7
		if v := Must[api.ModuleVersion](t)(add(other, true)); v.Version != 7 {
			t.Errorf("%+v", v)
		}
		other.Version, other.Resources[0].File.Content = 5, "five"
		_, err := add(other, true)
		WantCode(t, err, api.CodeInvalid)

		// Select an older version, then none.
		if v := Must[api.ModuleVersion](t)(s.At(StartTime, Ada).SetDesiredVersion(ctx, "motd", 1)); v.Version != 1 || !v.Desired {
			t.Errorf("%+v", v)
		}
		_, err = s.At(StartTime, Ada).SetDesiredVersion(ctx, "motd", 3)
		WantCode(t, err, api.CodeNotFound)
		_, err = s.At(StartTime, Ada).SetDesiredVersion(ctx, "nothing", 1)
		WantCode(t, err, api.CodeNotFound)
		for range 2 { // a repeated removal changes nothing
			if err := s.At(StartTime, Ada).RemoveModule(ctx, "motd"); err != nil {
				t.Fatal(err)
			}
		}
		WantCode(t, s.At(StartTime, Ada).RemoveModule(ctx, "nothing"), api.CodeNotFound)
		all := Must[[]api.ModuleVersion](t)(api.All(ctx, s.Planning.ListModuleVersions, api.ModuleVersionFilter{Module: "motd"}))
		if len(all) != 3 || all[0].Version != 7 || all[0].Desired || all[2].Document.Resources[0].File.Content != "one" {
			t.Errorf("%+v", all)
		}
		if wanted := Must[[]module.Module](t)(s.Planning.DesiredModules(ctx)); len(wanted) != 0 {
			t.Errorf("%+v", wanted)
		}
		_, err = api.All(ctx, s.Planning.ListModuleVersions, api.ModuleVersionFilter{Module: "nothing"})
		WantCode(t, err, api.CodeNotFound)
		if n := CountAuditEntries(t, s, "module/motd", planning.ActionRemoveModule); n != 1 {
			t.Errorf("%d audit entries for one removal", n)
		}
		CheckStore(t, s)
	})
}

// TestModuleValidation checks that a module may contain neither resources that agents
// reject over the link nor literal secrets.
func TestModuleValidation(t *testing.T) {
	s := NewFixture(t, SQLiteURL(t))
	for want, r := range map[string]resource.Resource{
		"modules cannot contain actions": {Action: &resource.Action{Name: "x", Command: []string{"true"}}},
		"muster secret set NAME":         {File: &resource.File{Path: "/etc/key", Secret: true, Content: "planted"}},
		"must begin with /":              {File: &resource.File{Path: "relative", Content: "x"}},
	} {
		m := MotdModule("x")
		m.Resources = []resource.Resource{r}
		_, err := s.At(StartTime, Ada).AddModule(t.Context(), api.AddModuleRequest{Module: m})
		WantCode(t, err, api.CodeInvalid)
		if err == nil || !strings.Contains(err.Error(), want) || strings.Contains(err.Error(), "planted") {
			t.Errorf("%v, want %q", err, want)
		}
	}
	// An invalid label selector could never match.
	for want, place := range map[string]module.Rule{
		`place.where: invalid label name "ROLE"`:      {EachNode: true, Where: module.WithLabels(map[string]string{"ROLE": "db"})},
		"not a valid value of label role":             {EachNode: true, Where: module.WithLabels(map[string]string{"role": "a\x1b[31m"})},
		`place.where_disk: invalid label name "a b"`:  {EachDisk: true, WhereDisk: module.WithLabels(map[string]string{"a b": "c"})},
		`place.spread: invalid label name "ra\x1bck"`: {Replicas: 1, Spread: "ra\x1bck"},
	} {
		m := MotdModule("x")
		m.Place = place
		_, err := s.At(StartTime, Ada).AddModule(t.Context(), api.AddModuleRequest{Module: m})
		WantCode(t, err, api.CodeInvalid)
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%v, want %q", err, want)
		}
	}
	m := MotdModule("x")
	m.Resources[0].File = &resource.File{Path: "/etc/key", Secret: true, Template: "{{ grant_app_password }}"}
	Must[api.ModuleVersion](t)(s.At(StartTime, Ada).AddModule(t.Context(), api.AddModuleRequest{Module: m}))
}

// A dependency cycle, direct or indirect, is rejected when the module becomes desired.
func TestModuleDependencyCycle(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		add := func(name string, want bool, after ...string) error {
			m := MotdModule(name)
			m.Name, m.After = name, after
			_, err := s.At(StartTime, Ada).AddModule(ctx, api.AddModuleRequest{Module: m, StoreOnly: !want})
			return err
		}
		for _, err := range []error{add("a", true, "b"), add("b", true, "c"), add("d", true, "a"), add("c", false, "a")} {
			if err != nil {
				t.Fatal(err)
			}
		}
		_, err := s.At(StartTime, Ada).SetDesiredVersion(ctx, "c", 1)
		for _, err := range []error{err, add("c", true, "d", "a")} {
			if WantCode(t, err, api.CodeInvalid); !strings.Contains(err.Error(), " after a after b after c; none of these modules could start") {
				t.Errorf("%v", err)
			}
		}
		if all := Must[[]api.ModuleVersion](t)(api.All(ctx, s.Planning.ListModuleVersions, api.ModuleVersionFilter{Module: "c"})); len(all) != 1 || all[0].Desired {
			t.Errorf("the rejected version was stored: %+v", all)
		}
		if err := add("b", true); err != nil {
			t.Fatal(err)
		}
		if _, err := s.At(StartTime, Ada).SetDesiredVersion(ctx, "c", 1); err != nil {
			t.Error(err)
		}
		CheckStore(t, s)
	})
}

// Listing modules reads no documents.
func TestModulesAreListedFromColumns(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		for _, text := range []string{"one", "two", "three"} {
			Must[api.ModuleVersion](t)(s.At(StartTime, Ada).AddModule(ctx, api.AddModuleRequest{Module: MotdModule(text), StoreOnly: true}))
		}
		ExecSQL(t, s, `UPDATE modules SET document = 'spoiled' WHERE name = 'motd' AND version < 3`)
		if all := Must[[]api.ModuleVersion](t)(api.All(ctx, s.Planning.Modules, api.ModuleFilter{})); len(all) != 1 || all[0].Place != "each node" || all[0].Document != nil {
			t.Errorf("%+v", all)
		}
		if v := Must[api.ModuleVersion](t)(s.At(StartTime, Ada).AddModule(ctx, api.AddModuleRequest{Module: MotdModule("four")})); v.Version != 4 || v.Document == nil {
			t.Errorf("%+v", v)
		}
		if v := Must[api.ModuleVersion](t)(s.At(StartTime, Ada).SetDesiredVersion(ctx, "motd", 3)); v.Document == nil || v.Document.Resources[0].File.Content != "three" {
			t.Errorf("%+v", v)
		}
		if all := Must[[]api.ModuleVersion](t)(api.All(ctx, s.Planning.Modules, api.ModuleFilter{})); len(all) != 1 || all[0].Version != 3 {
			t.Errorf("%+v", all)
		}
	})
}
