package inventory

import (
	"encoding/json"

	"muster.internal"
)

// Foremost are as many workloads as a machine may name. With more, all that it says
// would be refused, and none would stand in the way of a reset.
func Foremost(all []muster.ForeignName) []muster.ForeignName { return all[:min(len(all), maxDisks)] }

// beside reads what our own host says for a collection alone. It is held to what a
// linked host may say.
func (f *Facts) beside(m *reader) {
	read := func(key string, into any, said func() muster.Hardware) {
		if m.object[key] == nil {
			return
		}
		b, err := json.Marshal(m.object[key])
		if err == nil {
			err = json.Unmarshal(b, into)
		}
		if err == nil {
			err = CheckHardware(said())
		}
		if err != nil {
			m.wrong(key, "%v", err)
		}
	}
	read("foreign", &f.Foreign, func() muster.Hardware { return muster.Hardware{Foreign: f.Foreign} })
}
