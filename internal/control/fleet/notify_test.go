package fleet

import (
	"testing"

	"muster.internal/api"
)

// A change is told before it is answered: what follows the feed, such as a cache
// of keys, must not be behind whoever was told that it is done.
func TestToldBeforeAnswered(t *testing.T) {
	engines(t, func(t *testing.T, s *Fleet) {
		for range 300 {
			changed := s.Changed()
			must[api.CreatedKey](t)(s.CreateKey(t.Context(), start, ada, api.CreateKeyRequest{Scope: api.ScopeReadOnly}))
			select {
			case <-changed:
			default:
				t.Fatal("it was answered, and the feed does not tell of it")
			}
		}
	})
}
