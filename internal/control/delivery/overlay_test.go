package delivery

import (
	"encoding/json"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/proto/overlaykey"
)

func TestProfileWithAnotherNodesOverlayKey(t *testing.T) {
	key := overlaykey.Derive(overlaykey.Seed{1}, "n1")
	text, _ := json.Marshal(inventory.Profile{OverlayKey: key.Public, OverlayProof: key.Proof})
	if err := checkOverlayKey(api.Profile{Profile: text}, "n1"); err != nil {
		t.Error(err)
	}
	if err := checkOverlayKey(api.Profile{Profile: text}, "n2"); !api.IsCode(err, api.CodeInvalid) {
		t.Errorf("got %v, want the profile rejected", err)
	}
}
