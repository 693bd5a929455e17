package planner_test

import (
	"fmt"
	"testing"

	"muster.internal/api"
)

func notesModule(version int, asks, resources string) string {
	return fmt.Sprintf(`{module: notes, version: %d, place: {replicas: 1}, asks: {%s},
		resources: [%s{service: {name: notes}}]}`, version, asks, resources)
}

func TestDiskRequestChangesInPlace(t *testing.T) {
	const first = "00000000-0000-4000-8000-000000000001" // a disk resource needs a UUID
	const directory = `{directory: {path: /srv/notes}}, `
	diskAt := func(path string) string {
		return `{disk: {id: "{{ disk.id }}", identity: "{{ disk.identity }}", filesystem: ext4, path: ` + path + `}}, `
	}
	for name, test := range map[string]struct {
		before, after, resources string
		disks, refusal           string
	}{
		"added":             {"", "durable_mib: 10", directory, first + "/", ""},
		"both added":        {"", "durable_mib: 10, transient_mib: 10", directory, first + "/ad2", ""},
		"raised to the end": {"durable_mib: 10", "durable_mib: 1048576", directory, first + "/", ""},
		"lowered":           {"durable_mib: 10", "durable_mib: 1", directory, first + "/", ""},
		"dropped":           {"durable_mib: 10, transient_mib: 10", "", directory, "/", ""},
		"mounted beside":    {"", "durable_mib: 10", directory + diskAt("/srv/note"), first + "/", ""},
		"mounted over":      {"", "durable_mib: 10", diskAt("/srv"), "/", "holding files in /srv/notes"},
		"too large":         {"", "durable_mib: 2000000", directory, "/", "missing a disk with enough space"},
		"raised too far":    {"durable_mib: 10", "durable_mib: 1048577", directory, first + "/", "short of space on disk " + first},
	} {
		t.Run(name, func(t *testing.T) {
			f := newFleet(t)
			f.add("a", 2, "").Disks[0].ID = first
			f.collectInventory("a")
			f.want(notesModule(1, test.before, directory))
			f.converge()
			id := f.on("notes", "a").ID
			f.confirm(func() { f.want(notesModule(2, test.after, test.resources)) })
			f.converge()
			pl := f.on("notes", "a")
			if got := pl.Disk + "/" + pl.Transient; got != test.disks || pl.ID != id {
				t.Errorf("placement %s has the disks %q, want %s with %q", pl.ID, got, id, test.disks)
			}
			if test.refusal == "" {
				f.expectEverywhere("notes", 2)
			} else {
				f.expectReport("refused: cannot update notes-1 on a to version 2: node is " + test.refusal)
			}
		})
	}
}

func TestRemovalWaitsWhileDesiredVersionHoldsData(t *testing.T) {
	f := newFleet(t)
	f.add("a", 0, "")
	f.add("b", 1, "")
	f.want(notesModule(1, "", ""))
	f.converge()
	f.want(notesModule(2, "durable_mib: 10", ""))
	f.node("a").Policy = api.PolicyGracefulRemove
	f.converge()
	f.expectOn("notes", "a")

	f.release("notes", api.ReleaseDataRequest{Node: "a"})
	f.converge()
	f.expectOn("notes", "b")
}
