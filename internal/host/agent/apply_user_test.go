package agent

import (
	"errors"
	"maps"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"muster.internal/api/resource"
)

const testKey = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAABAgMEBQYHCAkKCwwNDg8QERITFBUWFxgZGhscHR4f"

// accountMachine changes only the named fields of a user, like usermod.
type accountMachine struct{ *machine }

func (m accountMachine) Update(r *resource.Resource, text string, _ resource.State) error {
	return m.effect(r.Ref(), "update", func() { maps.Copy(m.resources[r.Ref()], m.want(r, text)) })
}

func (m accountMachine) Restore(o resource.Owned) error {
	return m.effect(o.Ref, "restore", func() {
		for field := range o.Applied {
			m.resources[o.Ref][field] = o.Found[field]
		}
	})
}

func applyAccounts(t *testing.T, m *machine, l *ledger, resources, want string) {
	t.Helper()
	r, err := Apply(Work{Declaration: parseDeclaration(t, "resources: ["+resources+"]")}, accountMachine{m}, l)
	if got := summarize(r); err != nil || got != want {
		t.Fatalf("%s: got %q, %v; want %q", resources, got, err, want)
	}
}

func TestDroppedUserFieldIsRevokedOnce(t *testing.T) {
	m := newFake()
	l := newLedger(m.powerSupply)
	applyAccounts(t, m, l, `{user: {name: a, shell: /bin/sh, groups: [sudo], ssh_keys: [`+testKey+`]}}`, "changed user:a created")
	applyAccounts(t, m, l, `{user: {name: a}}`, "changed user:a updated")
	want := resource.State{"type": "user", "removing": "", "shell": "/bin/sh", "groups": resource.EmptyList, "ssh_keys": resource.EmptyList}
	if d := cmp.Diff(want, m.resources["user:a"]); d != "" {
		t.Error(d)
	}
	m.resources["user:a"]["groups"] = "adm"
	applyAccounts(t, m, l, `{user: {name: a}}`, "ok user:a")
	applyAccounts(t, m, l, ``, "changed user:a removed")
}

// Whenever the power fails, undeclaring an adopted user brings back the named fields and
// leaves the others.
func TestAdoptedUserIsRestored(t *testing.T) {
	const adopted = `{user: {name: a, groups: [sudo], ssh_keys: [` + testKey + `]}, adopt: true, resolve: take}`
	for effects := 0; ; effects++ {
		m := newFake()
		l := newLedger(m.powerSupply)
		m.resources["user:a"] = resource.State{"type": "user", "removing": "", "shell": "/bin/sh", "groups": "adm", "ssh_keys": "old"}
		applyAccounts(t, m, l, `{user: {name: a, groups: [sudo]}}`, "kept user:a")
		m.left = effects
		_, _ = Apply(Work{Declaration: parseDeclaration(t, "resources: ["+adopted+"]")}, accountMachine{m}, l)
		finished := m.left >= 0
		m.left = 1 << 30
		l.crash(false)
		if user := m.resources["user:a"]; user["ssh_keys"] != "old" && m.kept["user:a"]["ssh_keys"] != "old" {
			t.Errorf("after %d effects: the keys changed without a backup", effects)
		}
		m.resources["user:a"]["shell"] = "/bin/zsh"
		if _, err := Apply(Work{Declaration: &resource.Declaration{}}, accountMachine{m}, l); err != nil {
			t.Fatal(err)
		}
		if d := cmp.Diff(resource.State{"type": "user", "removing": "", "shell": "/bin/zsh", "groups": "adm", "ssh_keys": "old"}, m.resources["user:a"]); d != "" {
			t.Errorf("after %d effects: %s", effects, d)
		}
		if finished {
			return
		}
	}
}

func TestDeletedUserIsNotReportedAsRestored(t *testing.T) {
	m := newFake()
	l := newLedger(m.powerSupply)
	m.resources["user:a"] = resource.State{"type": "user"}
	applyAccounts(t, m, l, `{user: {name: a}, absent: true}`, "kept user:a")
	applyAccounts(t, m, l, `{user: {name: a}, absent: true, adopt: true, resolve: take}`, "changed user:a deleted")
	applyAccounts(t, m, l, ``, "")
}

// stuckAccountMachine can change nothing about an existing user but revoke its keys.
type stuckAccountMachine struct{ *machine }

var errAccountBusy = errors.New("the user is logged in")

func (stuckAccountMachine) Update(*resource.Resource, string, resource.State) error {
	return errAccountBusy
}
func (stuckAccountMachine) Remove(resource.Ref) error                        { return errAccountBusy }
func (stuckAccountMachine) Restore(resource.Owned) error                     { return errAccountBusy }
func (stuckAccountMachine) RestoreKeys(resource.Owned, resource.State) error { return errAccountBusy }

func (m stuckAccountMachine) RevokeKeys(o resource.Owned, declared []string) (bool, error) {
	m.resources[o.Ref][resource.FieldSSHKeys] = resource.FormatSSHKeys(strings.Join(declared, "\n"))
	return true, nil
}

func TestUserThatFailsLosesUndeclaredKeys(t *testing.T) {
	const (
		withKey = `{user: {name: a, ssh_keys: [` + testKey + `]}}`
		failing = `{user: {name: b, shell: /bin/zsh}}, `
	)
	for _, c := range []struct {
		name, resources string
		isForeign       bool
		keepsKey        bool
	}{
		{name: "failed", resources: `{user: {name: a, ssh_keys: []}}`},
		{name: "field dropped", resources: `{user: {name: a}}`},
		{name: "skipped", resources: failing + `{user: {name: a, ssh_keys: []}, after: ["user:b"]}`},
		{name: "absent", resources: `{user: {name: a}, absent: true}`},
		{name: "undeclared"},
		{name: "still declared", resources: `{user: {name: a, shell: /bin/zsh, ssh_keys: [` + testKey + `]}}`, keepsKey: true},
		{name: "not managed", resources: failing + `{user: {name: a, ssh_keys: []}, after: ["user:b"]}`, isForeign: true, keepsKey: true},
		{name: "not taken over", resources: `{user: {name: a}, absent: true, adopt: true, resolve: take}`, isForeign: true, keepsKey: true},
	} {
		t.Run(c.name, func(t *testing.T) {
			m := newFake()
			l := newLedger(m.powerSupply)
			first := "changed user:a created"
			if c.isForeign {
				m.resources["user:a"] = (&resource.User{SSHKeys: []string{testKey}}).State()
				first = "ok user:a"
			}
			applyAccounts(t, m, l, withKey, first)
			applyAccounts(t, m, l, `{user: {name: b}}, `+withKey, "changed user:b created\nok user:a")
			r, err := Apply(Work{Declaration: parseDeclaration(t, "resources: ["+c.resources+"]")}, stuckAccountMachine{m}, l)
			if err != nil {
				t.Fatal(err)
			}
			if hasKey := m.resources["user:a"][resource.FieldSSHKeys] != resource.EmptyList; hasKey != c.keepsKey {
				t.Errorf("has its key: %t, want %t, after %s", hasKey, c.keepsKey, summarize(r))
			}
		})
	}
}

func TestLostAccessIsNamed(t *testing.T) {
	m := newFake()
	l := newLedger(m.powerSupply)
	m.resources["user:a"] = resource.State{"type": "user", "removing": "", "groups": "adm,docker,sudo", "ssh_keys": "old"}
	const warning = "that would take it out of the groups adm,sudo; that would remove its SSH keys that are not declared"
	for _, c := range []struct{ fields, want string }{
		{"", warning},
		{", adopt: true", warning},
		{", adopt: true, resolve: take", "it loses the groups adm,sudo"},
	} {
		line := apply(t, m, l, `resources: [{user: {name: a, groups: [docker], ssh_keys: []}`+c.fields+`}]`).Lines[0]
		if !strings.HasSuffix(line.Reason, c.want) {
			t.Errorf("with %q, the reason is %q, and should end with %q", c.fields, line.Reason, c.want)
		}
	}
}
