package module

import "testing"

func dataModule(t *testing.T, fields string) *Module {
	t.Helper()
	m, err := Parse("m", []byte("{module: a, version: 1, place: {replicas: 1}, "+fields+"}"))
	if err != nil {
		t.Fatal(err)
	}
	return &m
}

func withMounts(mounts string) string {
	return "resources: [{container: {name: aa, image: i, mounts: [" + mounts + "]}}]"
}

func TestHoldsData(t *testing.T) {
	disk := func(of, more string) string {
		return `resources: [{disk: {id: "{{ ` + of + `.id }}", identity: "{{ ` + of + `.identity }}", path: /d, filesystem: xfs` + more + `}}]`
	}
	guest := func(more string) string {
		return "moves: live, resources: [{vm: {name: g, cpus: 1, memory_mib: 512, disks: [{name: root, size_mib: 64" + more + "}]}}]"
	}
	for fields, want := range map[string]bool{
		withMounts(""): false,
		withMounts("{source: store, target: /d}"):                       true,
		withMounts("{source: /srv, target: /d}"):                        true,
		withMounts("{source: /srv, target: /d, read_only: true}"):       false,
		withMounts("{source: /run, target: /d, disposable: true}"):      false,
		"asks: {durable_mib: 1}, " + withMounts(""):                     true,
		"health: {port: 1, caught_up: /c}, " + withMounts(""):           true,
		"asks: {durable_mib: 1}, " + disk("disk", ""):                   true,
		"asks: {durable_mib: 1}, " + disk("disk", ", disposable: true"): false,
		"asks: {transient_mib: 1}, " + disk("transient", ""):            false,
		guest(""):                   true,
		guest(", disposable: true"): false,
	} {
		if m := dataModule(t, fields); m.HoldsData() != want || want && m.Movable() {
			t.Errorf("%s: holds data: %t, movable: %t", fields, m.HoldsData(), m.Movable())
		}
	}
}

func TestDroppedData(t *testing.T) {
	inDirectory := func(dir string) *Module {
		return dataModule(t, "values: {dir: "+dir+"}, "+withMounts(`{source: "/{{ values.dir }}/{{ placement.name }}", target: /d}`))
	}
	if got := inDirectory("new").DroppedData(nil, inDirectory("old"), nil); got != "mount /{{ values.dir }}/{{ placement.name }}" {
		t.Errorf("another value drops %q", got)
	}
	own := map[string]string{"values.dir": "own"}
	if got := inDirectory("new").DroppedData(own, inDirectory("old"), own); got != "" {
		t.Errorf("a default that the node overrides drops %q", got)
	}
	if literal := dataModule(t, withMounts(`{source: "/old/{{ placement.name }}", target: /d}`)); literal.DroppedData(own, inDirectory("old"), own) == "" {
		t.Error("a path that no longer follows the node's value drops nothing")
	}
	old := dataModule(t, withMounts("{source: one, target: /1}, {source: two, target: /2}"))
	for mounts, want := range map[string]string{
		"{source: two, target: /1}, {source: one, target: /2}, {source: three, target: /3}": "",
		"{source: one, target: /1}":                                              "mount two",
		"{source: one, target: /1}, {source: other, target: /2}":                 "mount two",
		"{source: one, target: /1, disposable: true}, {source: two, target: /2}": "mount one",
	} {
		if got := dataModule(t, withMounts(mounts)).DroppedData(nil, old, nil); got != want {
			t.Errorf("%s drops %q, want %q", mounts, got, want)
		}
	}
}
