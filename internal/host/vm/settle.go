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

// settle does the tasks that the guest's record calls for. The caller must hold guest.changing.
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
			if err = linkCurrent(&r); err == nil {
				_, err = h.update(name, func(r *record) { r.Release() })
			}
		case migration.TaskResume:
			if d.exists() {
				err = withLibvirt(callTimeout, func(c *conn) error { return c.resume(name) })
			}
			if err == nil {
				_, err = h.update(name, func(r *record) { r.MustResume = false })
			}
		}
		if err != nil {
			return r, d, err
		}
	}
}

// settleWithin retries settle, since libvirt needs a moment to end an interrupted migration.
func (h *Host) settleWithin(name string, timeout time.Duration) (r record, d domain, err error) {
	for began := time.Now(); ; time.Sleep(pollInterval) {
		if r, d, err = h.settle(name); err == nil || time.Since(began) > timeout {
			return r, d, err
		}
	}
}

// resume makes sure that a migration neither has paused the guest nor will.
func (c *conn) resume(name string) error {
	d, err := c.lookup(name)
	if err != nil || !d.exists() {
		return err
	}
	job, err := c.job(d.handle)
	if err != nil {
		return err
	}
	if job.kind != libvirt.DomainJobNone {
		return errors.Join(errors.New("libvirt is still migrating the guest"), c.DomainAbortJob(d.handle))
	}
	if d, err = c.lookup(name); err != nil || d.state != resource.GuestPaused {
		return err
	}
	if err := c.DomainResume(d.handle); err != nil {
		return fmt.Errorf("cannot resume the guest: %w", describe(err))
	}
	return nil
}

// A job is what libvirt is doing with a domain. The figures are bytes of memory and disks.
type job struct {
	kind              libvirt.DomainJobType
	copied, remaining uint64
}

func (c *conn) job(d libvirt.Domain) (job, error) {
	kind, _, _, _, copied, remaining, _, _, _, _, _, _, err := c.DomainGetJobInfo(d)
	return job{libvirt.DomainJobType(kind), copied, remaining}, err
}

// emptyTrash deletes the copies that are known to be stale or incomplete.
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
