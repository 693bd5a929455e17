package agent

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"muster.internal/api/resource"
)

const onDisk = `resources:
- disk: {id: 00112233-4455-4677-8899-aabbccddeeff, identity: wwn 1, path: /srv/d, filesystem: xfs}
- directory: {path: /srv/d/objects}
- service: {name: objects}
  after: ["disk:/srv/d"]
- container: {name: cc, image: i}
  after: ["directory:/srv/d/objects"]
- service: {name: other}
- service: {name: found}
  after: ["disk:/srv/d"]
`

// otherPart keeps the service "other" of onDisk from depending on the disk.
var otherPart = []resource.Part{{ID: "other", Resources: []resource.Ref{"service:other.service"}}}

// When a disk disappears, only the managed workloads that depend on it are stopped,
// once. They restart when it returns, and no drift is reported however often this
// happens.
func TestDiskDisappearsAndReturns(t *testing.T) {
	m, l := newFake(), newLedger(&powerSupply{1 << 30})
	m.resources["service:found.service"] = resource.State{"enabled": "yes", "running": "yes"}
	d, err := resource.Parse("d", []byte(onDisk))
	if err != nil {
		t.Fatal(err)
	}
	d.Parts = otherPart
	apply := func(dry bool) string {
		m.log, m.now = nil, m.now.Add(time.Minute)
		r, err := Apply(Work{Declaration: &d, Trigger: TriggerMonitor, DryRun: dry}, m, l)
		if err != nil {
			t.Fatal(err)
		}
		text := ""
		for _, line := range r.Lines {
			if line.Drift || line.RecurringDrift {
				t.Errorf("drift reported for %s", line.Ref)
			}
			if line.Outcome != resource.OutcomeOK {
				text += fmt.Sprintf("%s %s %s; ", line.Outcome, line.Ref, line.Action)
			}
		}
		return text + strings.Join(m.log, ", ")
	}
	first := "changed disk:/srv/d mounted; changed directory:/srv/d/objects created; changed service:objects.service started; changed container:cc created; changed service:other.service started; " +
		"create disk:/srv/d, create directory:/srv/d/objects, create service:objects.service, create container:cc, create service:other.service"
	lost := func(did string) string {
		return "failed disk:/srv/d ; unknown directory:/srv/d/objects ; unknown service:objects.service " + did + "; unknown container:cc " + did + "; unknown service:found.service ; "
	}
	check := func(what, got, want string) {
		t.Helper()
		if got != want {
			t.Errorf("%s:\n got: %s\nwant: %s", what, got, want)
		}
	}
	check("at first", apply(false), first)
	for range 4 {
		delete(m.resources, "disk:/srv/d")
		m.broken["disk:/srv/d"] = "it is not there"
		check("dry run", apply(true), "changed disk:/srv/d mounted; ")
		check("disk missing", apply(false), lost("stopped")+"halt service:objects.service, halt container:cc")
		check("still", apply(false), lost(""))
		if o, _ := l.Get("service:objects.service"); !o.Halted {
			t.Error("the service is not marked as halted")
		}
		delete(m.broken, "disk:/srv/d")
		check("disk returned", apply(false), "changed disk:/srv/d mounted; changed service:objects.service started; changed container:cc started; create disk:/srv/d, update service:objects.service, update container:cc")
		check("then", apply(false), "")
	}
	// A disk whose state cannot be read stops nothing.
	m.unreadable["disk:/srv/d"] = 1
	if got := apply(false); strings.Contains(got, "halt") || !strings.Contains(got, "unknown disk:/srv/d") {
		t.Error(got)
	}
	// Removing the declaration unmounts the disk, unless another file system is mounted
	// there.
	d.Resources = []resource.Resource{}
	check("removed", apply(false), "changed service:other.service stopped; changed container:cc removed; changed service:objects.service stopped; changed directory:/srv/d/objects removed; changed disk:/srv/d unmounted; "+
		"stop service:other.service, remove container:cc, stop service:objects.service, remove directory:/srv/d/objects, remove disk:/srv/d")
}

// A disk that is already mounted with the declared ID is owned by the agent. A
// different file system mounted at that path is never unmounted.
func TestDiskAlreadyMounted(t *testing.T) {
	d, err := resource.Parse("d", []byte(strings.SplitAfter(onDisk, "xfs}\n")[0]))
	if err != nil {
		t.Fatal(err)
	}
	for name, c := range map[string]struct {
		found         func(resource.State)
		outcome, gone string
	}{
		"as declared":             {func(resource.State) {}, "ok", "unmounted"},
		"another":                 {func(s resource.State) { s["id"] = "x" }, "failed", ""},
		"replaced before removal": {nil, "ok", "forgotten"},
		"gone before removal":     {nil, "ok", "unmounted"},
	} {
		m, l := newFake(), newLedger(&powerSupply{1 << 30})
		current, err := d.Resources[0].DesiredState(nil)
		if err != nil {
			t.Fatal(err)
		}
		if c.found != nil {
			c.found(current)
		}
		m.resources["disk:/srv/d"] = current
		r, err := Apply(Work{Declaration: &d}, m, l)
		if err != nil || string(r.Outcome) != c.outcome {
			t.Errorf("%s: %+v %v", name, r, err)
		}
		switch name {
		case "replaced before removal":
			current["id"] = "x"
		case "gone before removal":
			current["id"], current["identity"] = resource.Gone, ""
		}
		r, err = Apply(Work{Declaration: &resource.Declaration{}}, m, l)
		did := ""
		if len(r.Lines) > 0 {
			did = string(r.Lines[0].Action)
		}
		if err != nil || did != c.gone || (m.resources["disk:/srv/d"] == nil) != (did == "unmounted") {
			t.Errorf("%s: removed: %+v %v", name, r, err)
		}
	}
}

// Nothing that depends on a disk is applied while another file system is mounted in its place.
func TestOtherMountBlocksDependents(t *testing.T) {
	for _, adopt := range []bool{false, true} {
		d, err := resource.Parse("d", []byte(onDisk))
		if err != nil {
			t.Fatal(err)
		}
		d.Parts, d.Resources[0].Adopt = otherPart, adopt
		m, l := newFake(), newLedger(&powerSupply{1 << 30})
		m.resources["disk:/srv/d"] = resource.State{"type": "disk", "id": "x", "identity": "wwn 2", "filesystem": "ext4"}
		r, err := Apply(Work{Declaration: &d}, m, l)
		if err != nil {
			t.Fatal(err)
		}
		if line := r.Lines[0]; line.Outcome != resource.OutcomeFailed || !strings.Contains(line.Reason, "ext4 x on wwn 2") {
			t.Errorf("adopt = %t: %+v", adopt, line)
		}
		if got := strings.Join(m.log, ", "); strings.Contains(got, "objects") || !strings.Contains(got, "service:other.service") {
			t.Errorf("adopt = %t: the changes are %s", adopt, got)
		}
	}
}

// A locked disk holds back what depends on it, and fails nothing.
func TestLockedDisk(t *testing.T) {
	m, l := newFake(), newLedger(&powerSupply{1 << 30})
	d, err := resource.Parse("d", []byte(strings.Replace(onDisk, "xfs}", "xfs, encrypted: true}", 1)))
	if err != nil {
		t.Fatal(err)
	}
	d.Parts = otherPart
	apply := func(want resource.Outcome, wantLocked int, wantLog string) {
		t.Helper()
		m.log = nil
		r, err := Apply(Work{Declaration: &d}, m, l)
		locked := 0
		for _, line := range r.Lines {
			if line.Locked {
				locked++
			}
		}
		if log := strings.Join(m.log, ", "); err != nil || r.Outcome != want || locked != wantLocked || !strings.HasSuffix(log, wantLog) {
			t.Errorf("%+v, %v after %s", r, err, log)
		}
	}
	lock := func() {
		delete(m.resources, "disk:/srv/d")
		m.broken["disk:/srv/d"] = ErrLocked.Error()
	}
	lock()
	apply(resource.OutcomeUnknown, 5, "create service:other.service")
	clear(m.broken)
	apply(resource.OutcomeChanged, 0, "create container:cc, create service:found.service")
	lock()
	apply(resource.OutcomeUnknown, 5, "halt service:objects.service, halt container:cc, halt service:found.service")
}

// The control plane declares this after a disk was expunged.
func TestStoppedWorkloadStopsBeforeItsDiskIsUnmounted(t *testing.T) {
	m, l := newFake(), newLedger(&powerSupply{1 << 30})
	stopped := parseDeclaration(t, "resources: [{service: {name: objects}}]")
	stopped.Resources[0].Stopped = true
	for _, d := range []*resource.Declaration{parseDeclaration(t, onDisk), stopped} {
		m.log = nil
		if _, err := Apply(Work{Declaration: d}, m, l); err != nil {
			t.Fatal(err)
		}
	}
	log := strings.Join(m.log, ", ")
	if stop := strings.Index(log, "service:objects.service"); stop < 0 || stop > strings.Index(log, "disk:/srv/d") {
		t.Errorf("the agent did: %s; want the service to stop before the disk is unmounted", log)
	}
}
