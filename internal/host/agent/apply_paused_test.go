package agent

import (
	"maps"
	"slices"
	"strings"
	"testing"

	"muster.internal/api/resource"
	"muster.internal/internal/testbed/expect"
)

func pausedWith(p resource.Pause) func(*Work) {
	return func(w *Work) { w.Declaration.Pause = &p }
}

func TestPauseLeavesEveryKindAsItIs(t *testing.T) {
	for _, tc := range []struct{ before, after, field string }{
		{`file: {path: /a, content: one}`, `file: {path: /a, content: two}`, resource.FieldContent},
		{`directory: {path: /a, mode: "0700"}`, `directory: {path: /a, mode: "0750"}`, resource.FieldMode},
		{`symlink: {path: /a, target: /b}`, `symlink: {path: /a, target: /c}`, resource.FieldTarget},
		{`user: {name: a, shell: /bin/sh}`, `user: {name: a, shell: /bin/zsh}`, resource.FieldShell},
		{`group: {name: a, gid: 700}`, `group: {name: a, gid: 701}`, resource.FieldGID},
		{`service: {name: a}`, `service: {name: a, enabled: false}`, resource.FieldRunning},
		{`container: {name: app, image: one}`, `container: {name: app, image: two}`, resource.FieldRunning},
	} {
		t.Run(tc.before, func(t *testing.T) {
			host, ledger := newMachineAndLedger()
			before, after := "resources: [{"+tc.before+"}]", "resources: [{"+tc.after+"}]"
			ref := apply(t, host, ledger, before).Lines[0].Ref
			paused := pausedWith(resource.Pause{})
			expectReport(t, apply(t, host, ledger, before, paused), resource.OutcomeOK, "ok "+string(ref))

			// Neither drift, nor an update, nor a new declaration changes anything during the pause.
			host.resources[ref][tc.field] = resource.No // stands for any other value, whatever the field
			host.log = nil
			expectReport(t, apply(t, host, ledger, before, paused), resource.OutcomeKept, "kept "+string(ref)+" drift")
			expectReport(t, apply(t, host, ledger, after, paused), resource.OutcomeKept, "kept "+string(ref))
			expectReport(t, apply(t, host, ledger, "resources: [{file: {path: /new}}]", paused), resource.OutcomeKept,
				"kept "+string(ref), "kept file:/new")
			expect.Empty(t, "the changes during the pause", host.log)

			// Once the pause is over, the update is applied.
			expect.Equal(t, "the outcome after the pause", apply(t, host, ledger, after).Outcome, resource.OutcomeChanged)
		})
	}
}

// A keyedMachine changes only the named fields of a user, as the real driver does.
type keyedMachine struct {
	*machine
	keys *[]string
}

func (m keyedMachine) Update(r *resource.Resource, _ string, _ resource.State) error {
	*m.keys = slices.DeleteFunc(*m.keys, func(key string) bool { return slices.Contains(r.User.RevokedKeys, resource.KeyIdentity(key)) })
	for _, key := range r.User.NewKeys {
		if !slices.Contains(*m.keys, key) {
			*m.keys = append(*m.keys, key)
		}
	}
	maps.Copy(m.resources[r.Ref()], r.User.State())
	m.resources[r.Ref()][resource.FieldSSHKeys] = resource.FormatSSHKeys(strings.Join(*m.keys, "\n"))
	return nil
}

// During a pause, a new declaration still takes away what it revokes: a key, the group sudo and the user former. It must not add
// the group video, change the shell, remove the system user app, or undo what was added by hand.
func TestPauseRevokesAccessAndKeepsEdits(t *testing.T) {
	const (
		handAdded = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAABAgMEBQYHCAkKCwwNDg8QERITFBUWFxgZGhscHR4a"
		before    = `resources:
- user: {name: ops, groups: [adm, sudo], ssh_keys: [` + testKey + `, ` + formerKey + `], shell: /bin/sh}
- user: {name: former}
- user: {name: app, system: true}`
		after = `resources: [{user: {name: ops, groups: [adm, video], ssh_keys: [` + testKey + `], shell: /bin/zsh}}]`
	)
	host, ledger := newMachineAndLedger()
	apply(t, host, ledger, before)
	// An operator adds a key and the group docker by hand.
	keys := []string{testKey, formerKey, handAdded}
	host.resources["user:ops"][resource.FieldGroups] = "adm,docker,sudo"

	// The next declaration arrives during a pause.
	next := parseDeclaration(t, after)
	revocations := PersistedState{Declaration: parseDeclaration(t, before)}.revocationsAfter(next)
	paused := PersistedState{Declaration: next, Revocations: revocations}.ToApply("")
	paused.Pause = &resource.Pause{}
	report := mustApply(t, Work{Declaration: paused}, keyedMachine{host, &keys}, ledger)

	expectReport(t, report, resource.OutcomeKept, "kept user:app", "changed user:former removed", "kept user:ops updated")
	expect.Equal(t, "the keys of ops", keys, []string{testKey, handAdded})
	expect.Equal(t, "the groups of ops", host.resources["user:ops"][resource.FieldGroups], "adm,docker")
	expect.Equal(t, "the shell of ops", host.resources["user:ops"][resource.FieldShell], "/bin/sh")
}

// During a pause, a user who loses a key gets the keys that were declared since the last apply. Each letter stands for a key.
// The declaration has begun with "ak", and an operator has then removed k and added h by hand.
func TestPauseAddsNewKeysOnlyWithRevocation(t *testing.T) {
	lines := func(letters string) (keys []string) {
		for _, letter := range letters {
			keys = append(keys, "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAABAgMEBQYHCAkKCwwNDg8QERITFBUWFxgZGhscHR4"+string(letter))
		}
		return keys
	}
	text := func(letters string) string {
		return `resources: [{user: {name: ops, ssh_keys: [` + strings.Join(lines(letters), ", ") + `]}}]`
	}
	for name, tc := range map[string]struct {
		then []string
		want string
	}{
		"added":                 {[]string{"abk"}, "ah"},
		"replaced":              {[]string{"bk"}, "hb"},
		"replaced in two steps": {[]string{"abk", "bk"}, "hb"},
		"replaced twice":        {[]string{"bk", "ck"}, "hc"},
		"replaced and returned": {[]string{"bk", "ak"}, "ha"},
	} {
		t.Run(name, func(t *testing.T) {
			host, ledger := newMachineAndLedger()
			apply(t, host, ledger, text("ak"))
			keys := lines("ah")
			state := PersistedState{Declaration: parseDeclaration(t, text("ak"))}
			for i, letters := range tc.then {
				next := parseDeclaration(t, text(letters))
				next.Generation = int64(i + 1)
				var err error
				state, err = state.Accept(*next, Moment{})
				expect.NoError(t, "Accept", err)
				paused := state.ToApply("")
				paused.Pause = &resource.Pause{NewKeys: state.newKeys()}
				mustApply(t, Work{Declaration: paused}, keyedMachine{host, &keys}, ledger)
			}
			expect.Equal(t, "the keys of ops", keys, lines(tc.want))
		})
	}
}

func TestPauseLetsDrainsBootsAndDeparturesThrough(t *testing.T) {
	const text = `resources: [{file: {path: /a, content: one}}, {service: {name: a, restart_on: ["file:/a"]}}]`
	const file, service = "file:/a", "service:a.service"
	stopped := func(w *Work) { w.Declaration.Find(service).Stopped = true }
	paused := pausedWith(resource.Pause{})
	host, ledger := newMachineAndLedger()
	apply(t, host, ledger, text)
	host.resources[file][resource.FieldContent] = "edited" // the pause keeps this drift in each step

	// A drain stops the service, and its end starts it again.
	expectReport(t, apply(t, host, ledger, text, paused, stopped), resource.OutcomeKept,
		"kept file:/a drift", "changed service:a.service stopped")
	expectReport(t, apply(t, host, ledger, text, paused), resource.OutcomeKept,
		"kept file:/a drift", "changed service:a.service started")

	// After a boot, the service is started unless an operator has disabled it.
	afterBoot := pausedWith(resource.Pause{AfterBoot: true})
	host.resources[service][resource.FieldRunning] = resource.No
	expectReport(t, apply(t, host, ledger, text, afterBoot), resource.OutcomeKept,
		"kept file:/a drift", "changed service:a.service started")
	host.resources[service] = resource.State{resource.FieldRunning: resource.No, resource.FieldEnabled: resource.No}
	expectReport(t, apply(t, host, ledger, text, afterBoot), resource.OutcomeKept,
		"kept file:/a drift", "kept service:a.service drift")

	// The resources of a placement that has left the node are removed.
	departed := pausedWith(resource.Pause{Departed: []resource.Ref{file, service}})
	expectReport(t, apply(t, host, ledger, "resources: []", departed), resource.OutcomeChanged,
		"ok service:a.service forgotten", "changed file:/a removed")
}

func TestPauseStartsAdoptedContainerAfterDrain(t *testing.T) {
	const text = "resources: [{adopt: true, container: {name: app, image: i}}]"
	stopped := func(w *Work) { w.Declaration.Find("container:app").Stopped = true }
	paused := pausedWith(resource.Pause{})
	host, ledger := newMachineAndLedger()
	host.resources["container:app"] = (&resource.Container{Image: "i", Mounts: []resource.Mount{{Source: "/srv", Target: "/data"}}}).State(true)
	apply(t, host, ledger, text)

	expectReport(t, apply(t, host, ledger, text, paused), resource.OutcomeOK, "ok container:app")
	expectReport(t, apply(t, host, ledger, text, paused, stopped), resource.OutcomeChanged, "changed container:app stopped")
	expectReport(t, apply(t, host, ledger, text, paused), resource.OutcomeChanged, "changed container:app started")
}
