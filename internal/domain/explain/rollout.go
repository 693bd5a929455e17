package explain

import (
	"fmt"

	"muster.internal/api"
)

// RolloutChange describes what a rollout changes, such as "version 1 to 2".
func RolloutChange(r api.Rollout) string {
	switch {
	case r.Image.Name != "":
		return "image " + r.Image.Name
	case r.Kind == api.RolloutReboot && r.RollbackOf != "":
		return "back to the previous images"
	case r.Kind != api.RolloutModule:
		return string(r.Kind)
	case r.RollbackOf != "" || r.From.Equal(r.To):
		return fmt.Sprintf("back to version %d", r.To.Version)
	case r.From.Version == 0:
		return fmt.Sprintf("version %d", r.To.Version)
	case r.From.Version == r.To.Version:
		return fmt.Sprintf("secrets of version %d", r.To.Version)
	}
	return fmt.Sprintf("version %d to %d", r.From.Version, r.To.Version)
}
