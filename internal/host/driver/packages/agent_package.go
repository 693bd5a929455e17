package packages

import (
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/host/agent"
)

// AgentFormat returns the format of the agent's package for this machine's package manager,
// or "" if none is built for it.
func (p *Driver) AgentFormat() api.PackageFormat {
	manager, err := p.findManager()
	if err != nil {
		return ""
	}
	return manager.format
}

// InstallAgentFile installs a local file with the package manager, provided that the file holds the
// wanted version and architecture of the agent's package. It uses no repository.
func (p *Driver) InstallAgentFile(file string, want api.PackageRef) error {
	manager, err := p.findManager()
	if err != nil {
		return err
	}
	out, err := p.run(manager, slices.Concat(manager.describeFile, []string{file}))
	if err != nil {
		return fmt.Errorf("the file is not a valid package: %w", explainFailure(err, out))
	}
	lines := strings.Split(strings.TrimSpace(out), "\n") // the description is the last line, after any warnings
	description := strings.Fields(lines[len(lines)-1])
	if !describesAgent(description, want) {
		return fmt.Errorf("the file holds %.100q, not %s; remove that version with muster image agent rm, "+
			"and upload the files under their original names", strings.Join(description, " "), want)
	}
	out, err = p.runToEnd(manager, slices.Concat(manager.installFile, []string{file}))
	return explainFailure(err, out)
}

// describesAgent reports whether fields are the name of the agent's package, and the wanted version
// and architecture. The architecture may be missing, because pacman does not print it.
func describesAgent(fields []string, want api.PackageRef) bool {
	if len(fields) < 2 {
		return false
	}
	hasOtherArch := len(fields) > 2 && api.PackageArch(fields[2]) != want.Arch
	return fields[0] == resource.AgentPackage.Key() && agent.IsAgentVersion(fields[1], want.Version) && !hasOtherArch
}
