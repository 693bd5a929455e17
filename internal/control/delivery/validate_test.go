package delivery

import (
	"testing"

	"muster.internal/api"
)

func TestGenerationIsValidated(t *testing.T) {
	for generation, ok := range map[int64]bool{-1: false, 0: true, api.MaxGeneration: true, api.MaxGeneration + 1: false, 1<<63 - 1: false} {
		if err := checkGeneration("generation", generation); (err == nil) != ok {
			t.Errorf("generation %d: %v", generation, err)
		}
	}
}
