package packages_test

import (
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/driver"
	"muster.internal/internal/host/driver/packages"
)

func init() {
	packages.NewResources = func(originals string, p *packages.Driver) (agent.Resources, error) {
		return driver.NewResources(driver.Config{Originals: originals, Packages: p})
	}
}
