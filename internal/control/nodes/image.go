package nodes

import (
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

var machineImagesQuery = db.Define("images/of-machine", store.SelectSetupImages+` AND b.server_uuid = $1 ORDER BY b.mac`)
