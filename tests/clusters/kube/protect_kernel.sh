# protect_kernel.sh COMMAND...: runs the command with the machine's kernel settings read-only. It needs its own mount namespace.
set -euo pipefail

# Each network namespace has its own /proc/sys/net, so that part stays writable.
mount --bind /proc/sys/net /proc/sys/net
mount --rbind /proc/sys /proc/sys
mount -o remount,bind,ro /proc/sys
mount -o remount,bind,ro /sys
exec "$@"
