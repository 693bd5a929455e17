// Package erase erases a disk and verifies the result by reading it back.
package erase

import (
	"context"
	"time"

	"muster.internal/api"
)

// Run erases the disk that req names. It may take hours, and calls progress from its own
// goroutine. It keeps its state in stateDir, which must survive a power cut and must not be on
// that disk. Different disks may be erased concurrently.
//
// A nil error means that the result is final, whether the disk was erased or Failure is set: Run
// returns the same result for that ID from then on, and never touches the disk again. After an
// error, such as the end of ctx, call Run again to resume.
func Run(ctx context.Context, stateDir string, req api.ErasureRequest, progress func(api.ErasureProgress)) (api.ErasureResult, error) {
	now := time.Now().UTC()
	return api.ErasureResult{ID: req.ID, Disk: req.Disk, StartedAt: now, FinishedAt: now, Failure: &api.ErasureFailure{
		Reason: api.ErasureReasonUnsupported, Message: "this agent cannot erase disks", NextStep: "upgrade the agent",
	}}, nil
}
