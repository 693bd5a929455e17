package control

var UsedBlobs = usedBlobs
