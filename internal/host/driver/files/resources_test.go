package files_test

import (
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/driver"
	"muster.internal/internal/host/driver/files"
)

func init() {
	files.NewResources = func(originals string) (agent.Resources, error) {
		return driver.NewResources(driver.Config{Originals: originals})
	}
}
