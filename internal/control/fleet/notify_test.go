package fleet

import (
	"testing"

	"muster.internal/api"
)

// Watchers are woken before a write returns, so that a feed consumer such as the key
// cache is never behind the caller.
func TestWatchersWakeBeforeWriteReturns(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		for range 300 {
			changed := s.Changed()
			must[api.CreatedKey](t)(s.At(startTime, ada).CreateKey(t.Context(), api.CreateKeyRequest{Scope: api.ScopeReadOnly}))
			select {
			case <-changed:
			default:
				t.Fatal("the write returned before watchers were woken")
			}
		}
	})
}
