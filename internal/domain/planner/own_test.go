package planner_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/planner"
)

func (f *fleet) declareOwn(node, resources string) {
	f.t.Helper()
	d, err := resource.Parse("test", []byte("resources: ["+resources+"]"))
	if err != nil {
		f.t.Fatalf("%v", err)
	}
	f.node(node).Own = d.Resources
}

// ownDiskFleet has one node, whose own resources mount its first disk and run a service there.
func ownDiskFleet(t *testing.T) *fleet {
	f := newFleet(t)
	f.add("n1", 2, "").OwnDisks = []blueprint.OwnDisk{{Ref: "disk:/srv/d", ID: "n1d1", Title: "n1d1"}}
	f.declareOwn("n1", `{disk: {id: 00112233-4455-4677-8899-aabbccddeeff, identity: wwn n11, path: /srv/d, filesystem: xfs}},
		{service: {name: db}, after: ["disk:/srv/d"]}, {service: {name: web}}`)
	f.converge()
	return f
}

// diskUser returns a module that mounts its disk. The IDs of a test fleet's disks are not UUIDs.
func diskUser(name, fields, path, filesystem string) string {
	return fmt.Sprintf(`{module: %s, version: 1, %s, resources: [
		{disk: {id: 00112233-4455-4677-8899-aabbccddee00, identity: "{{ disk.identity }}", path: %q, filesystem: %s}}]}`, name, fields, path, filesystem)
}

const oneReplicaOnADisk = "place: {replicas: 1}, asks: {durable_mib: 1}"

func TestOwnResourcesInPreviews(t *testing.T) {
	const both, lost = " its own service:db.service, service:web.service", "declaration own/n1 would lose the data in disk:/srv/d"
	for event, wants := range map[api.Event][]string{
		"quiesce":              {"keeps running" + both},
		"disable":              {"keeps running" + both},
		planner.WhatIfReboot:   {"restarts" + both},
		planner.WhatIfCutPower: {"stops" + both},
		"expunge":              {"stops" + both, lost},
		"factory_reset":        {"keeps running" + both, lost},
		"graceful_remove":      {"removes disk:/srv/d", "keeps data in disk:/srv/d"},
	} {
		got := strings.Join(describePreview(t, ownDiskFleet(t), planner.WhatIf{Event: event, Nodes: []string{"n1"}}), "\n")
		for _, want := range wants {
			if !strings.Contains(got, want) || strings.Contains(got, "unchecked") {
				t.Errorf("%s: want %q and nothing unchecked, got:\n%s", event, want, got)
			}
		}
	}
	f := ownDiskFleet(t)
	f.node("n1").Seen.Disks[0].InUse, f.node("n1").Seen.CurrentGeneration = true, 5
	got := describePreview(t, f, planner.WhatIf{Event: "expunge", Disks: []string{"n1d1"}})
	want := []string{lost + "; muster knows of no other copy", "n1: removes disk:/srv/d", "n1: stops" + both}
	if !slices.Equal(got, want) {
		t.Errorf("expunging the disk: got %q, want %q", got, want)
	}
}

func TestOwnDiskIsNotOfferedAndBlocksItsRemoval(t *testing.T) {
	f := ownDiskFleet(t)
	f.want(diskUser("files", oneReplicaOnADisk, "/srv/{{ disk.id }}", "ext4"))
	f.converge()
	if got := f.on("files", "n1").Disk; got != "n1d2" {
		t.Errorf("the module got disk %s, want n1d2", got)
	}
	f.disk("n1d1").Policy = api.DiskPolicyGracefulRemove
	f.converge()
	f.expectReport("the node's own declaration has it as disk:/srv/d; copy its data, then declare the node without it: muster machine config set n1")
	f.node("n1").Own, f.node("n1").OwnDisks = nil, nil
	f.converge()
	if got := f.disk("n1d1").State; got != api.DiskDecommissioned {
		t.Errorf("the disk is %s once it is no longer declared", got)
	}
}

func TestOwnPortsAndGuestsCount(t *testing.T) {
	f := newFleet(t)
	f.add("n1", 0, "")
	f.declareOwn("n1", `{container: {name: web, image: i, ports: [{host: 8000, container: 80}]}},
		{vm: {name: g, cpus: 1, memory_mib: 60000, disks: [{name: root, size_mib: 16}]}}`)
	f.want(`{module: ranged, version: 1, place: {replicas: 1}, ports: {from: 8000, to: 8001}, resources: [{service: {name: a}}]}`)
	f.want(`{module: big, version: 1, place: {replicas: 1}, asks: {memory_mib: 10000}, resources: [{service: {name: b}}]}`)
	f.converge()
	if got := f.on("ranged", "n1").Port; got != 8001 {
		t.Errorf("the placement got port %d, want 8001", got)
	}
	f.expectReport("short of memory")
	f.declareOwn("n1", `{container: {name: web, image: i, ports: [{host: 5432, container: 80}]}}`)
	f.want(`{module: fixed, version: 1, place: {replicas: 1}, listens: [5432/tcp], resources: [{service: {name: c}}]}`)
	f.converge()
	f.expectReport("using port 5432/tcp for container:web in its own declaration")
}

func TestDiskClaims(t *testing.T) {
	osd := diskUser("first", "place: {each_disk: true}", "/srv/ceph/{{ disk.id }}", "bluestore")
	mounted := diskUser("first", oneReplicaOnADisk, "/srv/{{ disk.id }}", "ext4")
	unmounted := `{module: second, version: 1, ` + oneReplicaOnADisk + `, resources: [{service: {name: s}}]}`
	for _, c := range []struct {
		name, first, second string
		shares              bool
	}{
		{"a file system on an OSD", osd, diskUser("second", oneReplicaOnADisk, "/srv/{{ disk.id }}", "ext4"), false},
		{"space on an OSD", osd, unmounted, false},
		{"scratch space on an OSD", osd, strings.Replace(unmounted, "durable_mib", "transient_mib", 1), false},
		{"an OSD on a file system", mounted, strings.Replace(osd, "first", "second", 1), false},
		{"another mount point", mounted, diskUser("second", oneReplicaOnADisk, "/data/{{ disk.id }}", "ext4"), false},
		{"a placement's own mount point", diskUser("first", oneReplicaOnADisk, "/srv/{{ placement.name }}", "ext4"), unmounted, false},
		{"the same mount", mounted, strings.Replace(mounted, "first", "second", 1), true},
		{"space on a file system", mounted, unmounted, true},
	} {
		t.Run(c.name, func(t *testing.T) {
			f := newFleet(t)
			f.add("n1", 1, "")
			f.want(c.first)
			f.converge()
			f.want(c.second)
			f.converge()
			if got := len(f.where("second")) > 0; got != c.shares {
				t.Errorf("the modules share the disk: got %t, want %t\n%s", got, c.shares, f.lastReport())
			}
			if !c.shares {
				f.expectReport("taken by module first")
			}
		})
	}
}

func TestCordonStopsWorkButNotHostConfiguration(t *testing.T) {
	f := newFleet(t)
	f.add("n1", 0, "")
	f.add("n2", 0, "")
	f.converge()
	f.node("n2").Policy = api.PolicyNoProvision
	f.want(`{module: accounts, version: 1, place: {each_node: true}, resources: [{user: {name: carol}}]}`)
	f.want(`{module: labeled, version: 1, place: {each_node: true, where: {zone: dmz}}, resources: [{user: {name: dave}}]}`)
	f.want(`{module: worker, version: 1, place: {each_node: true}, on_drain: stop, resources: [{service: {name: worker}}]}`)
	f.converge()
	f.node("n2").Labels = labelsOf("zone=dmz")
	f.converge()
	for name, want := range map[string][]string{"accounts": {"n1", "n2"}, "labeled": {"n2"}, "worker": {"n1"}} {
		if got := f.where(name); !slices.Equal(got, want) {
			t.Errorf("%s is on %v, want %v", name, got, want)
		}
	}
	f.expectReport("worker is pending on n2: its node is cordoned")
}
