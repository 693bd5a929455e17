package status

import (
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/clock"
)

// checkClock adds an item if the control plane's clock is implausible.
func (f *Fleet) checkClock(l *itemList, controlPlane subject) {
	if f.ClockDoubt.Exists() {
		l.add(api.AttentionClockImplausible, controlPlane, f.ClockDoubt.String()+"; "+clock.Advice, clock.ConfirmCommand)
	}
}

// checkOwnDisk adds an item if the control plane's own disk is full or nearly full.
func (f *Fleet) checkOwnDisk(l *itemList, controlPlane subject) {
	switch {
	case f.DiskFull:
		l.add(api.AttentionStorageFull, controlPlane,
			"its disk is full, so it stores no reports or changes; you can still log in, revoke access and remove images", "doctor")
	case f.DiskLow:
		l.add(api.AttentionStorageLow, controlPlane,
			"its disk is nearly full, so it writes no images, packages or archives there", "doctor")
	}
}

// checkMissedPatch adds an item if the last maintenance window's recurring patch did not start or did not finish,
// or if the next one cannot start. The latter comes first, because a patch by hand would ignore the order.
func (f *Fleet) checkMissedPatch(l *itemList) {
	missed := f.Budget.MissedPatch
	switch {
	case f.PatchOrderObstacle != "":
		l.add(api.AttentionPatchMissed, newSubject("recurring patch", api.RefPlanner, ""),
			"no recurring patch can start: "+f.PatchOrderObstacle, "maintenance show")
	case missed == nil:
	case missed.Rollout != "":
		l.add(api.AttentionPatchMissed, newSubject("recurring patch", api.RefRollout, missed.Rollout), missed.String(),
			"rollout status "+missed.Rollout)
	default:
		quoted := "'" + strings.ReplaceAll(f.Budget.PatchSelector, "'", `'\''`) + "'"
		l.add(api.AttentionPatchMissed, newSubject("recurring patch", api.RefPlanner, ""), missed.String(),
			"machine patch --selector "+quoted)
	}
}
