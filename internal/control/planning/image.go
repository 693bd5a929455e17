package planning

import (
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

var fleetImagesQuery = db.Define("fleet/images", store.SelectSetupImages+` ORDER BY b.mac`)
