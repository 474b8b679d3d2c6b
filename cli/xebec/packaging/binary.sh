# Describes the binary "$xebec", which may be for another architecture than the host's.
case $(od -An -tu2 -j18 -N2 "$xebec" | xargs) in # e_machine; see elf(5).
  62) architecture=amd64 machine=x86_64 ;;
  183) architecture=arm64 machine=aarch64 ;;
  *) echo "$xebec is neither for amd64 nor for arm64" >&2; exit 1 ;;
esac
emulator=()
[ "$machine" = "$(uname -m)" ] || emulator=("qemu-$machine")
version=$("${emulator[@]}" "$xebec" --version | awk '{print $2}')
