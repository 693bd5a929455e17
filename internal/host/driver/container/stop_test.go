package container

import (
	"testing"

	"muster.internal/api/resource"
)

// A permanently stopped container is kept, with its data.
func testStopped(t *testing.T, c *Driver, disables bool) {
	putContainer(t, c, &resource.Container{Name: "st", Image: "bb:1", Network: "none"})
	defer c.Remove("st")
	before := idOf(t, c, "st")
	for _, name := range []string{"st", "st", "not-there"} {
		if err := c.Stop(name); err != nil {
			t.Fatal(err)
		}
	}
	current, err := c.Read("st")
	if err != nil || current[resource.FieldRunning] != resource.No || disables && current[resource.FieldRestart] != "no" || idOf(t, c, "st") != before {
		t.Errorf("state %v, %v", current, err)
	}
}

// A paused container starts again as it was, with its restart policy.
func testPaused(t *testing.T, c *Driver) {
	r := &resource.Container{Name: "pa", Image: "bb:1", Network: "none"}
	putContainer(t, c, r)
	defer c.Remove("pa")
	before := idOf(t, c, "pa")
	err := c.Pause("pa")
	if current, _ := c.Read("pa"); err != nil || current[resource.FieldRunning] != resource.No {
		t.Fatalf("state %v, %v", current, err)
	}
	if putContainer(t, c, r); idOf(t, c, "pa") != before {
		t.Error("the container was replaced")
	}
}
