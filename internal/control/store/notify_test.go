package store_test

import (
	"testing"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
)

// Watchers are woken before a write returns, so that a feed consumer such as the key
// cache is never behind the caller.
func TestWatchersWakeBeforeWriteReturns(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		for range 300 {
			changed := s.Changed()
			Must[api.CreatedKey](t)(s.At(StartTime, Ada).CreateKey(t.Context(), api.CreateKeyRequest{Scope: api.ScopeReadOnly}))
			select {
			case <-changed:
			default:
				t.Fatal("the write returned before watchers were woken")
			}
		}
	})
}
