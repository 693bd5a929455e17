package host

import (
	"runtime/debug"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/host/driver/packages"
)

// patch is the machine's patchjob.Func.
func (l *link) patch(i api.PatchInstruction, d *resource.Declaration) api.PatchResult {
	if l.e.machine.Profile().ServiceManager != "systemd" {
		return api.PatchResult{Error: "it does not run systemd, so package scripts could restart its services at will", Unsupported: true}
	}
	defer debug.FreeOSMemory() // the next instruction may be hours away
	defer l.packages.Request(false)
	return packages.New().Patch(i, d, api.ParseImageRef(l.image).Name)
}
