package driver

import (
	"context"

	"muster.internal/api/resource"
	"muster.internal/internal/host/driver/container"
	"muster.internal/internal/host/driver/systemd"
	"muster.internal/internal/host/logstream"
	"muster.internal/internal/host/vm"
)

// LogSources returns the logs of the given services, containers and virtual machines, or the whole
// journal if refs is empty.
func LogSources(refs []resource.Ref) (all []logstream.Source) {
	var units []string
	for _, ref := range refs {
		switch ref.Kind() {
		case resource.KindContainer:
			all = append(all, container.Log(ref.Key()))
		case resource.KindVM:
			all = append(all, vm.NewSerialLog(ref.Key()))
		default:
			units = append(units, ref.Key())
		}
	}
	if len(units) > 0 || len(refs) == 0 {
		all = append(all, systemd.Journal(units))
	}
	return all
}

// FailedRequirements returns the units that keep the workload ref from running, if it is a service.
func FailedRequirements(ctx context.Context, ref resource.Ref) (all []resource.Ref) {
	if ref.Kind() != resource.KindService {
		return nil
	}
	for _, name := range systemd.FailedRequirements(ctx, ref.Key()) {
		all = append(all, resource.NewRef(resource.KindService, name))
	}
	return all
}
