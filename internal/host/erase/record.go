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
	Modified bool               `json:"modified,omitempty"` // the erasure may have written to the disk

	Plan      erasure.Plan   `json:"plan"`                // the way of erasing that is being tried
	Limits    []string       `json:"limits,omitempty"`    // notes on what Plan does not cover
	Starts    int            `json:"starts,omitempty"`    // how often Plan was started
	Abandoned []erasure.Plan `json:"abandoned,omitempty"` // plans that the drive rejected
	Markers   []int64        `json:"markers,omitempty"`   // offsets of the blocks that were marked beforehand, to check that they get erased
	// Overwritten is the number of bytes that are overwritten and flushed.
	Overwritten int64 `json:"overwritten,omitempty"`

	path string
	lock *flock.Lock
}

const requestAgain = "request a new erasure"

var validID = regexp.MustCompile(`^[A-Za-z0-9-]{1,64}$`)

// openRecord locks the record of an erasure, and reads or initializes it.
func openRecord(ctx context.Context, dir string, req api.ErasureRequest) (*record, error) {
	if !validID.MatchString(req.ID) {
		return nil, fail(api.ErasureReasonInvalid, requestAgain, "%.80q is not the ID of an erasure", req.ID)
	}
	if req.Method != "" && !slices.Contains(api.ErasureMethods, req.Method) {
		return nil, fail(api.ErasureReasonInvalid, "upgrade the agent, or choose another method",
			"this agent does not know the method %.80q", req.Method)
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
	if err := r.load(req); err != nil {
		r.lock.Close()
		return nil, err
	}
	return r, nil
}

// load reads the saved state of the erasure req, or initializes r if the erasure is new.
func (r *record) load(req api.ErasureRequest) error {
	text, err := os.ReadFile(r.path)
	if errors.Is(err, fs.ErrNotExist) {
		r.Request = req
		r.Phase = api.ErasurePhasePreparing
		r.Result = api.ErasureResult{ID: req.ID, Disk: req.Disk, StartedAt: time.Now().UTC()}
		return nil
	}
	if err != nil {
		return err
	}
	if err := json.Unmarshal(text, r); err != nil {
		return err
	}
	saved := r.Request
	isSameDisk := saved.Disk.PreciseIdentity() == req.Disk.PreciseIdentity() && saved.Disk.Size == req.Disk.Size
	if !isSameDisk || saved.Method != req.Method {
		return fail(api.ErasureReasonInvalid, requestAgain, "erasure %s was already requested for another disk or method", req.ID)
	}
	if !r.Finished {
		r.Result.Resumed++
	}
	return nil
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

// hasStarted reports whether this erasure may have begun to erase with the method m, and has not finished.
func (r *record) hasStarted(m api.ErasureMethod) bool {
	return r.Phase == api.ErasurePhaseErasing && r.Plan.Method == m
}

// commandMayRun reports whether the drive may still be erasing itself because of a command, such as
// Sanitize, that this erasure has sent.
func (r *record) commandMayRun() bool {
	return r.Phase == api.ErasurePhaseErasing && r.Plan.Method != api.ErasureOverwrite
}
