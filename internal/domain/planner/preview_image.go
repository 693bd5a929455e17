package planner

import (
	"slices"
	"strings"

	"muster.internal/api/module"
)

// unrestoredImages returns the container images that a return to an earlier version of a module leaves as
// they are, although their contents may have changed since then. Both versions name them by the same tag.
func (c *change) unrestoredImages() (images []string) {
	for i := range c.AddModules {
		earlier := &c.AddModules[i]
		current := module.Find(c.before.Modules, earlier.Name)
		if current == nil || current.Version <= earlier.Version {
			continue
		}
		for _, image := range taggedImages(earlier) {
			if slices.Contains(taggedImages(current), image) && !slices.Contains(images, image) {
				images = append(images, image)
			}
		}
	}
	return images
}

// taggedImages returns the images of m's containers that are not named by a digest.
func taggedImages(m *module.Module) (images []string) {
	for i := range m.Resources {
		if c := m.Resources[i].Container; c != nil && !strings.Contains(c.Image, "@") {
			images = append(images, c.Image)
		}
	}
	return images
}
