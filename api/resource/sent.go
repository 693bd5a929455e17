package resource

import (
	"encoding/json"
	"fmt"
)

// CheckSent says what a host that is told a declaration over the link would find
// wrong with it: of many things the first, and how many there are.
func (d *Declaration) CheckSent() error { return d.checkSent(MaxBytes) }

func (d *Declaration) checkSent(limit int) error {
	errs := d.check()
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

// checkSize writes a declaration only if it may be longer than a limit.
func (d *Declaration) checkSize(limit int) error {
	const (
		around  = 4 << 10 // of a resource, besides the texts and lists that may be long
		check   = 16 << 10
		escaped = 6 // bytes of JSON for one of a text
	)
	most := check * len(d.Checks)
	for i := range d.Resources {
		most += around + escaped*d.Resources[i].length()
	}
	if most < limit {
		return nil
	}
	if text, err := json.Marshal(d); err != nil || len(text) <= limit {
		return err
	}
	return fmt.Errorf("it is longer than %d MiB", limit>>20)
}

// length is that of the texts and lists that may be long.
func (r *Resource) length() (n int) {
	const each = 64 // of a list, for what is around it
	add := func(texts ...string) {
		for _, t := range texts {
			n += each + len(t)
		}
	}
	add(r.key())
	for _, refs := range [][]Ref{r.After, r.RestartOn()} {
		for _, ref := range refs {
			add(string(ref))
		}
	}
	switch {
	case r.File != nil:
		add(r.File.Content, r.File.Template)
	case r.Container != nil:
		add(r.Container.Image, r.Container.Network)
		add(r.Container.Command...)
		for name, value := range r.Container.Environment {
			add(name, value)
		}
		for _, m := range r.Container.Mounts {
			add(m.Source, m.Target)
		}
		n += each * len(r.Container.Ports)
	}
	return n
}
