package driver

import (
	"muster.internal/api/resource"
	"muster.internal/internal/host/driver/container"
	"muster.internal/internal/host/driver/systemd"
	"muster.internal/internal/host/logstream"
)

// LogSources returns the logs of the given services and containers, or the whole journal
// if there are none.
func LogSources(refs []resource.Ref) (all []logstream.Source) {
	var units []string
	for _, ref := range refs {
		if ref.Kind() == resource.KindContainer {
			all = append(all, container.Log(ref.Key()))
		} else {
			units = append(units, ref.Key())
		}
	}
	if len(units) > 0 || len(refs) == 0 {
		all = append(all, systemd.Journal(units))
	}
	return all
}
