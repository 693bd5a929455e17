package store

import (
	"errors"

	"muster.internal/api"
	"muster.internal/internal/domain/lifecycle"
)

// Transition returns the state that results from applying an event to the boot record
// alone, without its machine.
func (r *BootRecord) Transition(e api.Event, f lifecycle.Facts) (lifecycle.Boot, error) {
	next, err := lifecycle.Apply(lifecycle.State{Boots: []lifecycle.Boot{r.LifecycleState(r.ServerUUID)}}, e, 0, f)
	var rejection *lifecycle.Refusal
	if errors.As(err, &rejection) {
		rejection.Subject = "boot record " + r.MAC
	}
	if err != nil {
		return lifecycle.Boot{}, err
	}
	return next.Boots[0], nil
}
