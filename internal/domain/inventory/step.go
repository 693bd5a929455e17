package inventory

import (
	"time"

	"muster.internal/api"
)

// readSteps reads the operator's steps that a machine offers from the "Muster" object m. It ignores a
// step that no image could contain.
func (f *Facts) readSteps(m *reader) {
	f.StepIsRunning = m.object["step_is_running"] == true
	var steps []api.Step
	m.readInto("steps", &steps)
	for _, s := range steps[:min(len(steps), api.MaxSteps)] {
		hasTimeout := s.TimeoutSeconds > 0 && s.TimeoutSeconds <= int(api.MaxStepTimeout/time.Second)
		if !api.ValidStepName(s.Name) || !hasTimeout {
			m.warn("steps", "has an invalid step; it was ignored")
			continue
		}
		h := &s.Hardware
		for _, text := range []*string{&s.Description, &h.Vendor, &h.Product, &h.PCI, &h.Disk} {
			*text = m.cleanText("steps", *text)
		}
		f.Steps = append(f.Steps, s)
	}
}
