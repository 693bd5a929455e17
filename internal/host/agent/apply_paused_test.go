package agent

import (
	"fmt"
	"maps"
	"slices"
	"testing"

	"github.com/google/go-cmp/cmp"

	"muster.internal/api/resource"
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
			m := newFake()
			l := newLedger(m.powerSupply)
			before, after := "resources: [{"+tc.before+"}]", "resources: [{"+tc.after+"}]"
			ref := apply(t, m, l, before).Lines[0].Ref
			paused := pausedWith(resource.Pause{})
			expect(t, apply(t, m, l, before, paused), "ok", "ok "+string(ref))

			m.resources[ref][tc.field] = resource.No
			m.log = nil
			expect(t, apply(t, m, l, before, paused), "kept", "kept "+string(ref)+" drift")
			expect(t, apply(t, m, l, after, paused), "kept", "kept "+string(ref))
			expect(t, apply(t, m, l, "resources: [{file: {path: /new}}]", paused), "kept", "kept "+string(ref), "kept file:/new")
			if len(m.log) > 0 {
				t.Errorf("got the changes %v during the pause, want none", m.log)
			}
			if got := apply(t, m, l, after).Outcome; got != resource.OutcomeChanged {
				t.Errorf("after the pause: got the outcome %s, want changed", got)
			}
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
	maps.Copy(m.resources[r.Ref()], r.User.State())
	return nil
}

func TestPauseRevokesAccessAndKeepsEdits(t *testing.T) {
	const handAdded = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAABAgMEBQYHCAkKCwwNDg8QERITFBUWFxgZGhscHR4a"
	const text = `resources: [{user: {name: ops, groups: [%s], ssh_keys: [%s], shell: %s}}%s]`
	before := fmt.Sprintf(text, "adm, sudo", testKey+", "+formerKey, "/bin/sh", ", {user: {name: former}}, {user: {name: app, system: true}}")
	m := newFake()
	l := newLedger(m.powerSupply)
	apply(t, m, l, before)
	keys := []string{testKey, formerKey, handAdded}
	m.resources["user:ops"][resource.FieldGroups] = "adm,docker,sudo"

	d := parseDeclaration(t, fmt.Sprintf(text, "adm, video", testKey, "/bin/zsh", ""))
	d = PersistedState{Declaration: d, Revocations: PersistedState{Declaration: parseDeclaration(t, before)}.revocationsAfter(d)}.ToApply("")
	d.Pause = &resource.Pause{}
	r, err := Apply(Work{Declaration: d}, keyedMachine{m, &keys}, l)
	if err != nil {
		t.Fatal(err)
	}
	expect(t, r, "kept", "kept user:app", "changed user:former removed", "kept user:ops updated")
	if diff := cmp.Diff([]string{testKey, handAdded}, keys); diff != "" {
		t.Errorf("other keys remain (-want +got):\n%s", diff)
	}
	user := m.resources["user:ops"]
	if got, want := user[resource.FieldGroups]+" "+user[resource.FieldShell], "adm,docker /bin/sh"; got != want {
		t.Errorf("got the groups and shell %q, want %q", got, want)
	}
}

func TestPauseLetsDrainsAndBootsThrough(t *testing.T) {
	const text = `resources: [{file: {path: /a, content: one}}, {service: {name: a, restart_on: ["file:/a"]}}]`
	const file, service = "file:/a", "service:a.service"
	stopped := func(w *Work) { w.Declaration.Find(service).Stopped = true }
	paused := pausedWith(resource.Pause{})
	m := newFake()
	l := newLedger(m.powerSupply)
	apply(t, m, l, text)
	m.resources[file][resource.FieldContent] = "edited"

	expect(t, apply(t, m, l, text, paused, stopped), "kept", "kept file:/a drift", "changed service:a.service stopped")
	expect(t, apply(t, m, l, text, paused), "kept", "kept file:/a drift", "changed service:a.service started")

	afterBoot := pausedWith(resource.Pause{AfterBoot: true})
	m.resources[service][resource.FieldRunning] = resource.No
	expect(t, apply(t, m, l, text, afterBoot), "kept", "kept file:/a drift", "changed service:a.service started")
	m.resources[service] = resource.State{resource.FieldRunning: resource.No, resource.FieldEnabled: resource.No}
	expect(t, apply(t, m, l, text, afterBoot), "kept", "kept file:/a drift", "kept service:a.service drift")

	departed := pausedWith(resource.Pause{Departed: []resource.Ref{file, service}})
	expect(t, apply(t, m, l, "resources: []", departed), "changed", "ok service:a.service forgotten", "changed file:/a removed")
}

func TestPauseStartsAdoptedContainerAfterDrain(t *testing.T) {
	const text = "resources: [{adopt: true, container: {name: app, image: i}}]"
	stopped := func(w *Work) { w.Declaration.Find("container:app").Stopped = true }
	paused := pausedWith(resource.Pause{})
	m := newFake()
	l := newLedger(m.powerSupply)
	m.resources["container:app"] = (&resource.Container{Image: "i", Mounts: []resource.Mount{{Source: "/srv", Target: "/data"}}}).State(true)
	apply(t, m, l, text)

	expect(t, apply(t, m, l, text, paused), "ok", "ok container:app")
	expect(t, apply(t, m, l, text, paused, stopped), "changed", "changed container:app stopped")
	expect(t, apply(t, m, l, text, paused), "changed", "changed container:app started")
}
