package status

import (
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/clock"
)

func (f *Fleet) checkClock(l *itemList, controlPlane subject) {
	if f.ClockDoubt.Exists() {
		l.add(api.AttentionClockImplausible, controlPlane, f.ClockDoubt.String()+"; "+clock.Advice, clock.ConfirmCommand)
	}
}

func (f *Fleet) checkMissedPatch(l *itemList) {
	missed := f.Budget.MissedPatch
	switch {
	case missed == nil:
	case missed.Rollout != "":
		l.add(api.AttentionPatchMissed, newSubject("recurring patch", api.RefRollout, missed.Rollout), missed.String(), "rollout status "+missed.Rollout)
	default:
		quoted := "'" + strings.ReplaceAll(f.Budget.PatchSelector, "'", `'\''`) + "'"
		l.add(api.AttentionPatchMissed, newSubject("recurring patch", api.RefPlanner, ""), missed.String(), "machine patch --selector "+quoted)
	}
}
