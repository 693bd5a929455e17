package boot

import (
	"muster.internal/api"
)

// Verdict returns the boot decision in its stored and displayed form.
func (d *Decision) Verdict() api.BootVerdict {
	v := api.BootVerdict{
		Serve:        d.Serve,
		Reason:       d.Reason.String(),
		Rule:         string(d.Rule),
		Quirk:        d.Quirks.String(),
		QuirkEffects: d.Quirks.Effects(),
		Detail:       d.Detail,
		Message:      d.Why(),
		Record:       d.State,
		Mode:         d.Mode.String(),
		Stage:        d.Stage.String(),
		Arch:         int(d.Arch),
		Loader:       d.Loader,
	}
	for k := range d.Quirks.all() {
		if k.Effect.TFTPMaxBlkSize != 0 || k.Effect.TFTPMaxWindowSize != 0 {
			v.QuirksAffectTFTP = true
		}
	}
	if d.Named != nil {
		named := *d.Named
		v.Image = &named
	}
	if d.Address.IsValid() {
		v.Address = d.Address.String()
	}
	return v
}
