package erase

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/erasure"
	"muster.internal/internal/sys/atomicfile"
	"muster.internal/internal/sys/flock"
)

// A record is the durable state of an erasure. Each step is saved before it starts.
type record struct {
	Request  api.ErasureRequest `json:"request"`
	Result   api.ErasureResult  `json:"result"` // incomplete until Finished
	Finished bool               `json:"finished,omitempty"`
	Phase    api.ErasurePhase   `json:"phase"`
	Modified bool               `json:"modified,omitempty"`

	Plan      erasure.Plan   `json:"plan"`
	Limits    []string       `json:"limits,omitempty"`    // of Plan
	Starts    int            `json:"starts,omitempty"`    // of Plan
	Abandoned []erasure.Plan `json:"abandoned,omitempty"` // plans that the drive rejected
	Markers   []int64        `json:"markers,omitempty"`   // offsets
	// Overwritten is the number of bytes that are overwritten and flushed.
	Overwritten int64 `json:"overwritten,omitempty"`

	path string
	lock *flock.Lock
}

var validID = regexp.MustCompile(`^[A-Za-z0-9-]{1,64}$`)

// openRecord locks the record of an erasure, and reads or initializes it.
func openRecord(ctx context.Context, dir string, req api.ErasureRequest) (*record, error) {
	const requestAgain = "request a new erasure"
	if !validID.MatchString(req.ID) {
		return nil, fail(api.ErasureReasonInvalid, requestAgain, "%.80q is not the ID of an erasure", req.ID)
	}
	if req.Method != "" && !slices.Contains(api.ErasureMethods, req.Method) {
		return nil, fail(api.ErasureReasonInvalid, "upgrade the agent, or choose another method", "this agent does not know the method %.80q", req.Method)
	}
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return nil, err
	}
	if err := atomicfile.SyncDir(filepath.Dir(dir)); err != nil {
		return nil, err
	}
	base := filepath.Join(dir, "erasure-"+req.ID)
	f, err := os.OpenFile(base+".lock", os.O_CREATE|os.O_RDWR, 0o600)
	if err != nil {
		return nil, err
	}
	r := &record{path: base + ".json"}
	if r.lock, err = flock.Wait(ctx, f); err != nil {
		return nil, err
	}
	text, err := os.ReadFile(r.path)
	if errors.Is(err, fs.ErrNotExist) {
		r.Request, r.Phase = req, api.ErasurePhasePreparing
		r.Result = api.ErasureResult{ID: req.ID, Disk: req.Disk, StartedAt: time.Now().UTC()}
		return r, nil
	}
	if err == nil {
		err = json.Unmarshal(text, r)
	}
	if old := r.Request; err == nil && (old.Method != req.Method || old.Disk.PreciseIdentity() != req.Disk.PreciseIdentity() || old.Disk.Size != req.Disk.Size) {
		err = fail(api.ErasureReasonInvalid, requestAgain, "erasure %s was already requested for another disk or method", req.ID)
	}
	if err != nil {
		r.lock.Close()
		return nil, err
	}
	if !r.Finished {
		r.Result.Resumed++
	}
	return r, nil
}

func (r *record) save() error {
	text, err := json.Marshal(r)
	if err == nil {
		err = atomicfile.Replace(r.path, text, 0o600)
	}
	if err != nil {
		return fmt.Errorf("cannot save the state of erasure %s: %w", r.Request.ID, err)
	}
	return nil
}

// commandMayRun reports whether the drive may be carrying out a command of this erasure.
func (r *record) commandMayRun() bool {
	return r.Phase == api.ErasurePhaseErasing && r.Plan.Method != api.ErasureOverwrite
}
