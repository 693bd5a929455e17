package imagecmd

var PackageMagic = packageMagic
