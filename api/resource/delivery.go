package resource

import (
	"encoding/json"
	"fmt"
)

// ValidateForDelivery validates d as an agent would on delivery. It returns the first error and
// the number of others.
func (d *Declaration) ValidateForDelivery() error { return d.validateForDelivery(MaxBytes) }

func (d *Declaration) validateForDelivery(limit int) error {
	errs := d.validate()
	if err := d.CheckRemote(); err != nil {
		errs = append(errs, err)
	}
	if err := d.checkSize(limit); err != nil {
		errs = append(errs, err)
	}
	switch len(errs) {
	case 0:
		return nil
	case 1:
		return errs[0]
	}
	return fmt.Errorf("%w (and %d more)", errs[0], len(errs)-1)
}

// checkSize returns an error if the JSON form of d exceeds limit bytes. It encodes d
// only if a cheap upper bound reaches the limit.
func (d *Declaration) checkSize(limit int) error {
	const (
		around  = 4 << 10 // bound on a resource's JSON, without its variable-length fields
		check   = 16 << 10
		escaped = 6 // worst-case JSON bytes per input byte
	)
	most := check*len(d.Checks) + around*(len(d.Revocations)+len(d.ClockChecks)+len(d.Exclusive))
	for _, p := range d.Parts {
		most += around * (1 + len(p.Resources) + len(p.AccessLists))
	}
	for _, w := range d.Workloads {
		most += around * (1 + len(w.Resources))
	}
	for i := range d.Resources {
		most += around + escaped*d.Resources[i].variableLength()
	}
	if most < limit && len(d.Commands) == 0 {
		return nil
	}
	if text, err := json.Marshal(d); err != nil || len(text) <= limit {
		return err
	}
	return fmt.Errorf("declaration is larger than %d MiB", limit>>20)
}

// variableLength returns the total size of r's variable-length fields.
func (r *Resource) variableLength() (n int) {
	const each = 64 // JSON overhead per list element
	add := func(texts ...string) {
		for _, t := range texts {
			n += each + len(t)
		}
	}
	add(r.key())
	for _, refs := range [][]Ref{r.After, r.RestartOn(), r.ReloadOn()} {
		for _, ref := range refs {
			add(string(ref))
		}
	}
	switch {
	case r.File != nil:
		add(r.File.Content, r.File.ContentBase64, r.File.Template, r.File.URL)
		add(r.File.Validate...)
	case r.Symlink != nil:
		add(r.Symlink.Target)
	case r.Archive != nil:
		add(r.Archive.URL)
	case r.User != nil:
		add(r.User.Group, r.User.Home, r.User.Shell)
		add(r.User.Groups...)
		add(r.User.SSHKeys...)
	case r.Network != nil:
		add(string(r.Network.encode()))
	case r.VM != nil:
		add(r.VM.texts()...)
	case r.Container != nil:
		add(r.Container.Image, r.Container.Network, r.Container.User)
		if l := r.Container.Registry; l != nil {
			add(l.Username, l.PasswordFile)
		}
		add(r.Container.Command...)
		for name, value := range r.Container.Environment {
			add(name, value)
		}
		for _, m := range r.Container.Mounts {
			add(m.Source, m.Target)
		}
		for _, p := range r.Container.Ports {
			add(p.Address)
		}
	}
	return n
}
