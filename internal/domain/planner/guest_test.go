package planner_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/planner"
)

func TestGuestMigrates(t *testing.T) {
	for name, leave := range map[string]func(*guestFleet){
		"drain":        func(f *guestFleet) { f.node("n1").Policy = api.PolicyQuiesce },
		"forced drain": func(f *guestFleet) { f.node("n1").Policy, f.node("n1").Forced = api.PolicyQuiesce, true },
		"node removal": func(f *guestFleet) { f.node("n1").Policy = api.PolicyGracefulRemove },
		"disk removal": func(f *guestFleet) { f.disk("n1d1").Policy = api.DiskPolicyGracefulRemove },
	} {
		t.Run(name, func(t *testing.T) {
			f := startGuest(t, 2, localDisk, `"moves"`, `"asks":{"durable_mib":1024},"moves"`)
			before := f.declaredGuest("n1")
			leave(f)
			if final := planner.Preview(f.input()).Final; final == nil || len(final.Waits)+len(final.Refused) > 0 {
				t.Errorf("the preview ends with %+v", final)
			}
			f.runUntil("it is copied", func() bool {
				return strings.Contains(f.lastReport(), "waits: the migration of vm-1 from n1 to n2 is copying (2048 of 4096 MiB)")
			})
			f.settle()
			f.wantRunning("n2")
			if after := f.declaredGuest("n2"); after.ID != before.ID || after.Name != "vm-1" || !after.ExistingDisks || after.Migration != nil {
				t.Errorf("the guest was %+v, and is %+v", before, after)
			}
			if m := f.migration(); m.State != api.MigrationCompleted || m.CopiedMiB != 4096 || len(f.report.Waits)+len(f.report.Refused) > 0 {
				t.Errorf("migration = %+v\n%s", m, f.lastReport())
			}
		})
	}
}

func TestGuestWithNowhereToGo(t *testing.T) {
	for want, spoil := range map[string]func(*planner.Seen){
		"short of memory":                        func(s *planner.Seen) { s.Capacity.MemoryMiB = 4095 },
		"short of CPU":                           func(s *planner.Seen) { s.Capacity.CPUMillis = 1999 },
		"short of disk space":                    func(s *planner.Seen) { s.Capacity.DiskMiB = 1023 },
		"missing libvirt":                        func(s *planner.Seen) { s.Profile.Hypervisor = nil },
		"unsuitable (it has no bridge br0)":      func(s *planner.Seen) { s.Profile.Hypervisor.Bridges = nil },
		"unsuitable (its CPU lacks features":     func(s *planner.Seen) { s.Profile.Hypervisor.CPUModels = []string{"qemu64"} },
		"unsuitable (its CPU is from AMD, and t": func(s *planner.Seen) { s.Profile.Hypervisor.CPUVendor = "AMD" },
	} {
		f := startGuest(t, 2, localDisk)
		spoil(f.node("n2").Seen)
		f.node("n1").Policy = api.PolicyQuiesce
		f.settle()
		f.wantReport("1 " + want)
		if f.wantRunning("n1"); f.node("n1").State == api.NodeQuiesced || f.migration().State != "" {
			t.Errorf("%s: the drain went ahead", want)
		}
		f.node("n1").Forced = true
		f.settle()
		f.wantRunning()
		f.node("n1").Policy = api.PolicyInService
		f.settle()
		f.wantRunning("n1")
	}
}

func TestStoppedGuestLeavesWithItsData(t *testing.T) {
	for _, disk := range []string{localDisk, cephDisk} {
		f := startGuest(t, 1, disk)
		f.node("n1").Policy, f.node("n1").Forced = api.PolicyQuiesce, true
		f.settle()
		f.wantRunning()
		f.addHypervisor("n2")
		f.node("n1").Policy, f.node("n1").Forced = api.PolicyGracefulRemove, false
		f.settle()
		if f.wantRunning("n2"); f.node("n1").State != api.NodeDecommissioned || (f.migration().State == api.MigrationCompleted) != (disk == localDisk) {
			t.Errorf("n1 is %s after %+v", f.node("n1").State, f.migration())
		}
	}
}

func TestFailedMigrationIsRetriedElsewhere(t *testing.T) {
	f := startGuest(t, 3, localDisk)
	f.node("n1").Policy = api.PolicyQuiesce
	f.network.Host("n2").SetCutOff(true)
	f.runUntil("it fails", func() bool { return f.migration().State == api.MigrationFailed })
	failedAt := f.now
	f.wantRunning("n1")
	f.wantReport("attempt 1 to migrate it failed, and is repeated after 10s: the connection between the nodes broke")
	f.runUntil("it is retried", func() bool { return f.migration().Attempt == 2 })
	if m := f.migration(); m.Destination.Node != "n3" || f.now.Sub(failedAt) != 10*time.Second || f.on("vm", "n2") != nil {
		t.Errorf("after %v: %+v", f.now.Sub(failedAt), m)
	}
	f.settle()
	f.wantRunning("n3")
}

func TestCanceledDrain(t *testing.T) {
	for step, want := range map[resource.MigrationStep]api.MigrationState{resource.MigrationCopying: api.MigrationCanceled, resource.MigrationGivenUp: api.MigrationCompleted} {
		f := startGuest(t, 2, localDisk)
		f.node("n1").Policy = api.PolicyQuiesce
		f.runUntilStep(step)
		f.node("n1").Policy = api.PolicyInService
		f.settle()
		if m := f.migration(); m.State != want || m.Error != "" || len(f.where("vm")) != 1 {
			t.Errorf("canceled at %s: %+v, on %v", step, m, f.where("vm"))
		}
		f.wantRunning(f.where("vm")...)
	}
}

func TestExpungeDuringMigration(t *testing.T) {
	for _, c := range []struct {
		victim      string
		step        resource.MigrationStep
		local, ceph string // where the guest ends up
	}{
		{"n1", resource.MigrationCopying, "", "n2"},
		{"n1", resource.MigrationReleased, "", "n2"}, // nobody has heard of the release
		{"n1", resource.MigrationDone, "n2", "n2"},
		{"n2", resource.MigrationCopying, "n3", "n3"},
		{"n2", resource.MigrationReleased, "n3", "n3"},
		{"n2", resource.MigrationDone, "", "n3"},
	} {
		for disk, want := range map[string]string{localDisk: c.local, cephDisk: c.ceph} {
			t.Run(fmt.Sprint(c.victim, " ", c.step, " ", disk == cephDisk), func(t *testing.T) {
				f := startGuest(t, 3, disk)
				f.node("n1").Policy = api.PolicyGracefulRemove
				f.runUntilStep(c.step)
				f.expunge(c.victim)
				f.settle()
				f.fence(c.victim)
				for range 2 {
					f.now = f.now.Add(time.Minute)
					f.settle()
				}
				if want == "" {
					f.wantRunning()
					f.wantReport("refused: vm-1 was lost with node " + c.victim)
				} else if got := f.network.Running("vm-1"); len(got) != 1 || got[0] == c.victim || c.victim == "n2" && got[0] != want {
					t.Errorf("vm-1 runs on %v\n%s", got, f.lastReport())
				}
			})
		}
	}
}

func TestReleaseIsRelayed(t *testing.T) {
	f := startGuest(t, 2, localDisk)
	f.node("n1").Policy = api.PolicyQuiesce
	f.runUntilStep(resource.MigrationGivenUp)
	f.cutOff("n1", true)
	f.now = f.now.Add(time.Hour)
	f.settle()
	f.wantRunning()
	f.now = f.now.Add(time.Hour)
	f.settle()
	f.wantReport("has stalled: n1 has not answered")
	f.node("n1").Disconnected = false
	f.settle()
	f.wantRunning("n2")
}

func TestLostGuestIsReplacedOnlyOnRequest(t *testing.T) {
	f := startGuest(t, 2, localDisk)
	f.expunge("n1")
	f.settle()
	f.wantReport("refused: vm-1 was lost with node n1")
	f.unwant("vm")
	f.settle()
	f.want(guestModule(2, 1, localDisk))
	f.settle()
	f.wantReport("waits: a new vm-1 is pending")
	f.fence("n1")
	f.settle()
	f.wantRunning("n2")
}

func TestModuleChangesDuringMigration(t *testing.T) {
	for _, step := range []resource.MigrationStep{resource.MigrationCopying, resource.MigrationReleased} {
		f := startGuest(t, 2, localDisk)
		id := f.target.Guests[0].ID
		f.node("n1").Policy = api.PolicyQuiesce
		f.runUntilStep(step)
		f.unwant("vm")
		f.settle()
		f.wantRunning()
		f.node("n1").Policy = api.PolicyInService
		f.want(guestModule(2, 1, localDisk, "4096", "2048"))
		f.settle()
		f.wantRunning(map[bool]string{true: "n1", false: "n2"}[step == resource.MigrationCopying])
		if v := f.declaredGuest(f.where("vm")[0]); v.ID != id || v.MemoryMiB != 2048 {
			t.Errorf("removed at %s: the guest returned as %+v", step, v)
		}
	}
}

func TestRemovedModuleReleasesNoLocalDisksOfAGuest(t *testing.T) {
	f := startGuest(t, 2, localDisk)
	id := f.target.Guests[0].ID
	f.node("n1").Policy = api.PolicyGracefulRemove
	f.unwant("vm")
	f.settle()
	f.wantReport("it has data that vm-1 left behind")
	f.want(guestModule(2, 1, localDisk))
	f.settle()
	f.wantRunning("n2")
	if f.target.Guests[0].ID != id || f.migration().State == "" || f.node("n1").State != api.NodeDecommissioned {
		t.Errorf("the guest did not migrate, or its node stays:\n%s", f.lastReport())
	}
}

func TestScaleDownSaysWhereLocalDisksStay(t *testing.T) {
	f := startGuest(t, 2, localDisk)
	f.want(guestModule(2, 2, localDisk))
	f.settle()
	f.confirm(func() { f.want(guestModule(3, 1, localDisk)) })
	for i := 0; i < 10 && !strings.Contains(f.lastReport(), "is retired"); i++ {
		f.deploy()
		f.plan()
	}
	f.wantReport("its local disks stay on n2")
}

func TestVersionKeepsGuestAndDisks(t *testing.T) {
	f := startGuest(t, 2, localDisk)
	placement := f.target.Guests[0].Placement
	f.want(guestModule(2, 1, localDisk, "4096", "8192"))
	f.settle()
	if pl := f.on("vm", "n1"); pl.ID != placement || pl.Version != 2 || f.migration().State != "" {
		t.Errorf("placement after the update = %+v", pl)
	}
	for want, text := range map[string]string{"stores disk root elsewhere": guestModule(3, 1, cephDisk), "shrinks disk root": guestModule(3, 1, localDisk, "1024", "512"),
		"renames the guest": guestModule(3, 1, localDisk, "{{ placement.name }}", "other"), "as virtual machines": `{"module":"vm","version":3,"place":{"replicas":1},"resources":[{"service":{"name":"a"}}]}`} {
		f.want(text)
		f.round()
		f.wantReport(want)
	}
}
