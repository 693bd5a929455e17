package store_test

import (
	"testing"

	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/db"
)

func TestEveryStatementPreparesOnBothEngines(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		names := map[string]bool{}
		for _, q := range db.Queries() {
			if names[q.Name] {
				t.Errorf("two statements are named %s", q.Name)
			}
			names[q.Name] = true
			st, err := s.ReadPool().PrepareContext(t.Context(), s.SQL(q))
			if err != nil {
				t.Errorf("%s: %v", q.Name, err)
				continue
			}
			st.Close()
		}
	})
}
