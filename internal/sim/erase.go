package sim

import (
	"slices"
	"time"

	"muster.internal/api"
)

// EraseDisk removes a disk's contents at once, and returns the erasure's result with the given start and
// end times. A failed erasure is reported in the result; the error is set only if the machine is off.
func (m *Machine) EraseDisk(req api.ErasureRequest, started, now time.Time) (api.ErasureResult, error) {
	disks, err := m.Survey()
	if err != nil {
		return api.ErasureResult{}, err
	}
	r := api.ErasureResult{ID: req.ID, Disk: req.Disk, StartedAt: started, FinishedAt: now, Tools: []string{"muster simulation"}}
	i := slices.IndexFunc(disks, req.Disk.Matches)
	switch {
	case i < 0:
		r.Failure = &api.ErasureFailure{
			Reason: api.ErasureReasonNotFound, Message: "the disk is not attached", NextStep: "attach it",
		}
	case req.Method != "" && req.Method != api.ErasureOverwrite:
		r.Failure = &api.ErasureFailure{
			Reason: api.ErasureReasonUnsupported, Message: "a simulated disk supports only overwrite", NextStep: "omit the method",
		}
	case disks[i].Path == m.Faults.LossyDisk:
		r.Failure = &api.ErasureFailure{
			Reason: api.ErasureReasonVerification, Message: "the old data is still readable", NextStep: "destroy the disk",
			Modified: true,
		}
	}
	if r.Failure != nil {
		return r, nil
	}
	m.diskByPath(disks[i].Path).Contents = nil
	for k := range m.Pools {
		p := &m.Pools[k]
		if slices.ContainsFunc(p.Members, disks[i].AnswersTo) {
			p.Erased = append(p.Erased, disks[i].Identity())
		}
	}
	r.Disk, r.Bytes = disks[i], disks[i].Size
	r.Method, r.Category = api.ErasureOverwrite, api.ErasureClear
	r.Verification = api.ErasureVerification{Passed: true, BytesRead: r.Bytes, Found: "zeros"}
	return r, nil
}
