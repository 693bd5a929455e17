package fleet

import (
	"testing"

	"muster.internal/api"
)

func TestVerifyNamesTheFirstBrokenEntry(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		for range 5 {
			must[api.CreatedKey](t)(s.At(startTime, ada).CreateKey(ctx, api.CreateKeyRequest{Scope: api.ScopeFull}))
		}
		checkStore(t, s)
		for _, damage := range []struct {
			text, undo string
			broken     int64
		}{
			{"UPDATE audit SET actor = 'operator:eve' WHERE seq = 3", "UPDATE audit SET actor = 'operator:ada' WHERE seq = 3", 3},
			{"UPDATE audit SET detail = detail || ' ' WHERE seq = 2", "UPDATE audit SET detail = rtrim(detail) WHERE seq = 2", 2},
			{"UPDATE audit SET at = at + 1 WHERE seq = 5", "UPDATE audit SET at = at - 1 WHERE seq = 5", 5},
			{"UPDATE audit SET seq = 9 WHERE seq = 4", "UPDATE audit SET seq = 4 WHERE seq = 9", 4},
			{"DELETE FROM audit WHERE seq = 5", "", 5},
			{"DELETE FROM audit WHERE seq = 1", "", 1},
		} {
			execSQL(t, s, damage.text)
			v := must[api.AuditVerdict](t)(s.VerifyAudit(ctx))
			if v.OK || v.BrokenAt != damage.broken || v.VerifiedTo != damage.broken-1 {
				t.Errorf("%s: %+v", damage.text, v)
			}
			if damage.undo != "" {
				execSQL(t, s, damage.undo)
				checkStore(t, s)
			}
		}
	})
}
