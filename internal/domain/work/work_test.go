package work

import (
	"regexp"
	"testing"
)

func TestTableIsComplete(t *testing.T) {
	row := regexp.MustCompile(`^([.RWE] )*[.RWE]$`)
	for newcomer := range KindCount {
		if text := table[newcomer]; !row.MatchString(text) || len(text) != 2*int(KindCount)-1 {
			t.Errorf("the row of a %s is %q", newcomer, text)
		}
	}
}

func TestNothingExcludesAFence(t *testing.T) {
	for current := range KindCount {
		if o := FindObstacle(Fence, []Item{{Kind: current}}); o.Outcome != 0 {
			t.Errorf("a %s holds up a fence", current)
		}
	}
}

func TestRefusalComesBeforeAWait(t *testing.T) {
	o := FindObstacle(Reboot, []Item{{Kind: BurnIn}, {Kind: PowerCut}, {Kind: DiskErasure}})
	if o.Kind != DiskErasure || o.Outcome != Refuse {
		t.Errorf("got %+v", o)
	}
}

// The planner and the check of a new rollout consult only the row of a reboot.
func TestPatchAndRebootHaveTheSameRow(t *testing.T) {
	if table[Patch] != table[Reboot] {
		t.Errorf("got %q and %q", table[Patch], table[Reboot])
	}
}
