package hardware

import (
	"context"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"testing/fstest"
	"time"

	"muster.internal/api"
	"muster.internal/internal/testbed"
)

func TestSmartctlVerdicts(t *testing.T) {
	dir := t.TempDir()
	t.Setenv("PATH", dir)
	d := api.Disk{Path: "/dev/sda", Transport: "ATA"}
	if got, reason := runSmartctl(t.Context(), d); got != api.DiskUnknown || !strings.Contains(reason, "smartmontools") {
		t.Errorf("without smartctl: %s, %s", got, reason)
	}
	script := "#!/bin/sh\necho \"$@\" >$0.args\nread -r status output <$0.answer\necho \"$output\"\nexit $status\n"
	if err := os.WriteFile(filepath.Join(dir, "smartctl"), []byte(script), 0o755); err != nil {
		t.Fatal(err)
	}
	for answer, want := range map[string]string{
		`0 {"smart_support":{"available":true,"enabled":true},"smart_status":{"passed":true}}`:                                                                                 "healthy ",
		`36 {"smart_status":{"passed":true},"ata_smart_attributes":"odd"}`:                                                                                                     "healthy ",
		`24 {"smart_status":{"passed":false},"ata_smart_attributes":{"table":[{"name":"Airflow","when_failed":"past"},{"name":"Reallocated_Sector_Ct","when_failed":"now"}]}}`: "failing SMART: Reallocated_Sector_Ct",
		`8 {"smart_status":{"passed":false,"scsi":{"asc":93,"ie_string":"FAILURE PREDICTION\u001b THRESHOLD"}}}`:                                                               "failing SMART: FAILURE PREDICTION THRESHOLD",
		`8 {"smart_status":{"passed":false}}`:                                    "failing SMART: the drive predicts its failure",
		`0 {"smart_support":{"available":false},"smart_status":{"passed":true}}`: "unknown SMART is unavailable or disabled",
		`3 {}`: "unknown it is asleep",
		`2 {"smartctl":{"messages":[{"string":"No such device"}]}}`: "unknown smartctl: No such device",
		`0 {"smart_status":{"passed":"no"}}`:                        "unknown smartctl gave no verdict",
		`0 {"smart_status":{"passed":[]}}`:                          "unknown smartctl gave no verdict",
		`1 UNRECOGNIZED OPTION`:                                     "unknown smartctl printed no valid JSON; version 7 or later is needed",
	} {
		if err := os.WriteFile(filepath.Join(dir, "smartctl.answer"), []byte(answer+"\n"), 0o644); err != nil {
			t.Fatal(err)
		}
		if got, reason := runSmartctl(t.Context(), d); string(got)+" "+reason != want {
			t.Errorf("%s: got %s %s, want %s", answer, got, reason, want)
		}
	}
	if args, _ := os.ReadFile(filepath.Join(dir, "smartctl.args")); !strings.Contains(string(args), "--nocheck=standby,3 --device=sat /dev/sda") {
		t.Errorf("these arguments could wake the disk: %s", args)
	}
}

func TestCriticalWarnings(t *testing.T) {
	for bits, want := range map[byte]string{0: "healthy ", 0x05: "failing NVMe critical warning: spare capacity is low, reliability is degraded", 0x80: "failing NVMe critical warning: bit 7"} {
		if got, reason := judgeHealthLog(append([]byte{bits}, make([]byte, 511)...)); string(got)+" "+reason != want {
			t.Errorf("%#x: got %s %s, want %s", bits, got, reason, want)
		}
	}
}

// Checks that never return delay the others only until their timeout, and are not repeated.
func TestHungDiskChecks(t *testing.T) {
	testbed.Synctest(t, func(t *testing.T) {
		var hung atomic.Int64
		release := make(chan struct{})
		defer close(release)
		c := newDiskChecker(func(_ context.Context, d api.Disk) (api.DiskCondition, string) {
			if d.Serial == "hangs" {
				hung.Add(1)
				<-release
			}
			return api.DiskHealthy, ""
		}, func() {})
		var disks []api.Disk
		for i := range maxConcurrentChecks {
			disks = append(disks, api.Disk{Path: fmt.Sprint("/dev/hung", i), Serial: "hangs", Transport: "SCSI"})
		}
		good := api.Disk{Path: "/dev/sdz", Serial: "good", Transport: "ATA"}
		disks = append(disks, good)
		wait := c.Start(t.Context(), disks, false)
		if v := c.Verdict(disks[0]); v.Condition != api.DiskPending {
			t.Errorf("during the check: %+v", v)
		}
		wait()
		c.Start(t.Context(), disks, true)()
		if v := c.Verdict(disks[0]); v.Condition != api.DiskUnknown || hung.Load() != maxConcurrentChecks {
			t.Errorf("after %d hung checks: %+v", hung.Load(), v)
		}
		time.Sleep(time.Minute)
		c.Start(t.Context(), disks, false)()
		if v := c.Verdict(good); v.Condition != api.DiskHealthy || v.AgeSeconds != 60 {
			t.Errorf("the good disk: %+v", v)
		}
		if good.Serial = "swapped"; c.Verdict(good).Condition != api.DiskPending {
			t.Error("a disk inherited the verdict of the previous one at its path")
		}
	})
}

func TestWarningOutlastsSleep(t *testing.T) {
	d, condition := api.Disk{Path: "/dev/sda", Transport: "ATA"}, api.DiskWarning
	c := newDiskChecker(func(context.Context, api.Disk) (api.DiskCondition, string) { return condition, "" }, func() {})
	for _, step := range [][2]api.DiskCondition{
		{api.DiskWarning, api.DiskWarning}, {api.DiskUnknown, api.DiskWarning}, {api.DiskHealthy, api.DiskHealthy},
	} {
		condition = step[0]
		if c.Start(t.Context(), []api.Disk{d}, true)(); c.Verdict(d).Condition != step[1] {
			t.Errorf("after %s: %+v", condition, c.Verdict(d))
		}
	}
	dead := d
	dead.Unusable, condition = noCapacity, api.DiskWarning
	c.Start(t.Context(), []api.Disk{dead}, true)()
	condition = api.DiskUnknown
	if c.Start(t.Context(), []api.Disk{d}, false)(); c.Verdict(d).Condition != api.DiskUnknown {
		t.Errorf("after it was unusable: %+v", c.Verdict(d))
	}
}

func TestUnwrittenHardDiskIsNotReadAgain(t *testing.T) {
	d, cache := api.Disk{Path: filepath.Join(t.TempDir(), "sda"), Size: 1 << 20}, ContentCache{}
	sys := fstest.MapFS{"block/sda/queue/iostats": {Data: []byte("1")}, "block/sda/stat": {Data: []byte("1 0 8 0 1 0 8 0 0 0 0 0 0 0 0")}}
	if err := os.WriteFile(d.Path, make([]byte, d.Size), 0o600); err != nil {
		t.Fatal(err)
	}
	for range 2 {
		if _, err := cache.read(sys, d); err != nil {
			t.Fatal(err)
		}
		os.Remove(d.Path) // another read would fail
	}
	sys["block/sda/stat"].Data = []byte("1 0 8 0 2 0 16 0 0 0 0 0 0 0 0")
	if _, err := cache.read(sys, d); err == nil {
		t.Error("the disk was not read after a write")
	}
}

func TestSurveyWarnsOfDiskOnUSB(t *testing.T) {
	link := func(to string) *fstest.MapFile { return &fstest.MapFile{Mode: fs.ModeSymlink, Data: []byte(to)} }
	sys := fstest.MapFS{}
	for name, device := range map[string]string{
		"sda": "devices/pci0000:00/0000:00:17.0/ata1/host0/target0:0:0/0:0:0:0/block/sda",
		"sdb": "devices/pci0000:00/0000:00:14.0/usb2/2-1/2-1:1.0/host6/target6:0:0/6:0:0:0/block/sdb",
	} {
		sys["block/"+name] = link("../" + device)
		sys[device+"/size"] = &fstest.MapFile{Data: []byte("2048")}
		sys[device+"/device/type"] = &fstest.MapFile{Data: []byte("0")}
	}
	m := &System{Sys: sys}
	disks, err := ReadAllDisks(sys, fstest.MapFS{}, t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	m.MarkFaults(disks)
	if disks[0].Warning != "" || disks[1].Warning != "it is attached by USB" {
		t.Errorf("the internal disk has the warning %q, and the one on USB %q", disks[0].Warning, disks[1].Warning)
	}
}
