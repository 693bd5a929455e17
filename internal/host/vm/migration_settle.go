package vm

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/digitalocean/go-libvirt"

	"muster.internal/api/resource"
	"muster.internal/internal/domain/migration"
)

// settle carries out the steps that a migration has left pending in the saved record of the named guest
// (virtual machine), until none is left. A step destroys the libvirt domain, records that this host's copy
// is gone so that the destination may run the guest, or resumes the guest. settle returns the final record
// and the state of the domain. The caller must hold the guest's lock, guest.changing.
func (h *Host) settle(name string) (r record, d domain, err error) {
	for {
		if r, err = h.load(name); err != nil {
			return r, d, err
		}
		if d, err = h.inspect(name, &r, callTimeout); err != nil {
			return r, d, err
		}
		switch r.Next(d.exists()) {
		case migration.TaskNone:
			return r, d, linkCurrent(&r)
		case migration.TaskDestroy:
			err = withLibvirt(callTimeout, func(c *conn) error { return c.destroy(d) })
		case migration.TaskRelease:
			if err := linkCurrent(&r); err != nil {
				return r, d, err
			}
			_, err = h.update(name, func(r *record) { r.Release() })
		case migration.TaskResume:
			if d.exists() {
				if err := withLibvirt(callTimeout, func(c *conn) error { return c.resume(name) }); err != nil {
					return r, d, err
				}
			}
			_, err = h.update(name, func(r *record) { r.MustResume = false })
		}
		if err != nil {
			return r, d, err
		}
	}
}

// settleWithin calls settle until it succeeds or the timeout has passed. Retries are needed because libvirt
// takes a moment to end an interrupted migration.
func (h *Host) settleWithin(name string, timeout time.Duration) (r record, d domain, err error) {
	for began := time.Now(); ; time.Sleep(pollInterval) {
		r, d, err = h.settle(name)
		if err == nil || time.Since(began) > timeout {
			return r, d, err
		}
	}
}

// resume resumes a guest that a migration has left paused. If libvirt is still migrating the guest, and so
// could pause it later, resume aborts that job and returns an error, so that the caller retries.
func (c *conn) resume(name string) error {
	d, err := c.lookup(name)
	if err != nil {
		return err
	}
	if !d.exists() {
		return nil
	}
	job, err := c.job(d.handle)
	if err != nil {
		return err
	}
	if job.kind != libvirt.DomainJobNone {
		return errors.Join(errors.New("libvirt is still migrating the guest"), c.DomainAbortJob(d.handle))
	}
	// Read the state again, because a job that has just ended may have paused the guest.
	if d, err = c.lookup(name); err != nil {
		return err
	}
	if d.state != resource.GuestPaused {
		return nil
	}
	if err := c.DomainResume(d.handle); err != nil {
		return fmt.Errorf("cannot resume the guest: %w", describeLibvirtError(err))
	}
	return nil
}

// A job is what libvirt is doing with a domain. The two counters are in bytes, and cover the guest's memory
// and disks together.
type job struct {
	kind              libvirt.DomainJobType
	copied, remaining uint64
}

func (c *conn) job(d libvirt.Domain) (job, error) {
	kind, _, _, _, copied, remaining, _, _, _, _, _, _, err := c.DomainGetJobInfo(d)
	return job{libvirt.DomainJobType(kind), copied, remaining}, err
}

// emptyTrash deletes the copies of the guest's disks that are known to be stale or incomplete.
func (h *Host) emptyTrash(r *record) error {
	for _, directory := range r.Trash {
		if err := deleteCopy(&r.VM, directory); err != nil {
			return err
		}
		_, err := h.update(r.VM.Name, func(r *record) {
			r.Trash = slices.DeleteFunc(slices.Clone(r.Trash), func(other string) bool { return other == directory })
		})
		if err != nil {
			return err
		}
	}
	return nil
}
