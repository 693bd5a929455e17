package delivery

import (
	"context"

	"muster.internal/api"
	"muster.internal/internal/control/planning"
)

// LinkServices stores the state of the systemd units reported by the caller's agent.
func (op Operations) LinkServices(ctx context.Context, s api.Services) error {
	return op.saveMirror(ctx, op.Now(), op.by, planning.ServicesMirror, s, nil)
}
