"""Makes `python -m ostraka` equivalent to `ostraka`."""

from ostraka_cli import main

if __name__ == "__main__":
    main()
