package disklayout_test

import (
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/domain/disklayout"
)

func TestFailingDiskIsNotInThePlan(t *testing.T) {
	disks := []api.Disk{{Path: "/dev/sda", Serial: "GOOD", Size: 1e12}, {Path: "/dev/sdb", Serial: "WORN", Size: 1e12, Failing: "worn"}}
	p, err := disklayout.Realize("uuid", "serial", disks, api.SetupRequest{})
	if err != nil || len(p.Members()) != 1 || len(p.Unused) != 1 || p.Unused[0].Reason != "failing: worn" {
		t.Errorf("%+v, %v", p, err)
	}
	if _, err := disklayout.Realize("uuid", "serial", disks, api.SetupRequest{Disks: []string{"WORN"}}); err == nil || !strings.Contains(err.Error(), "failing: worn") {
		t.Errorf("selecting it: %v", err)
	}
}
