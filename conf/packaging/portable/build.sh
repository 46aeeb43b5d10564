#!/bin/sh
# Creates the portable archive from a build of the preset "portable", and prints its path:
#
#   build.sh BUILD_DIRECTORY VERSION PACKAGE...
#
# The packages are those whose code is linked into the binary. See ./do package --portable.
set -eu
umask 022
build=$1 name=moonkeeper-$2-linux-$(uname -m)
shift 2
output=$build/archive
tree=$output/$name

# Fails if a program needs more from the host than the manual says.
check_requirements() {
    headers=$(objdump --private-headers "$1")
    excess=$(echo "$headers" | awk '$1 == "NEEDED" || $NF ~ /^(GLIBC|OPENSSL)_/ { print $NF }' |
        grep -Evx -e 'lib(c|m)\.so\.6|ld-linux.*|lib(ssl|crypto)\.so\.3' \
            -e 'GLIBC_2\.([12]?[0-9]|3[0-4])(\..*)?|OPENSSL_3\.0\.0') || return 0
    printf '%s is not portable, because it requires:\n%s\n' "$1" "$excess" >&2
    exit 1
}

rm -rf "$output"
DESTDIR=$output/root cmake --install "$build" --prefix /usr/local >/dev/null
mv "$output/root/usr/local" "$tree"
rm -r "$output/root"
for program in "$tree"/bin/* "$tree"/libexec/moonkeeper/*; do
    check_requirements "$program"
done

licenses=$tree/share/doc/moonkeeper/licenses
mkdir "$licenses"
for package in "$@"; do
    cp "/usr/share/doc/$package/copyright" "$licenses/$(dpkg-query -W -f '${source:Package}' "$package")"
done
dpkg-query -W -f '${source:Package} ${source:Version}\n' "$@" >"$licenses/VERSIONS"

install conf/packaging/debian/moonkeeper.postrm "$tree/libexec/moonkeeper/postrm"
install conf/packaging/portable/install.sh "$tree"
install -m 644 LICENSE conf/packaging/portable/README "$tree"
(cd "$tree" && find bin lib libexec share -type f | sort | xargs sha256sum >SHA256SUMS)

tar --create --gzip --file "$tree.tar.gz" --sort=name --owner=0 --group=0 --directory "$output" "$name"
rm -r "$tree"
(cd "$output" && sha256sum "$name.tar.gz" >"$name.tar.gz.sha256")
echo "$tree.tar.gz"
